-- Creates the source of the practice migration in docs/mysql-to-postgresql.md. Run it as a MySQL or MariaDB administrator.
-- It replaces the database `practice_shop` and the user `practice`.
DROP DATABASE IF EXISTS practice_shop;
CREATE DATABASE practice_shop CHARACTER SET utf8mb4;
USE practice_shop;
SET NAMES utf8mb4;

CREATE TABLE customers (
    id int AUTO_INCREMENT PRIMARY KEY,
    name varchar(100) NOT NULL,
    tel varchar(20),
    active tinyint(1) NOT NULL,
    settings json
);
CREATE TABLE orders (
    id int AUTO_INCREMENT PRIMARY KEY,
    customer_id int NOT NULL,
    status enum('open', 'paid') NOT NULL,
    total decimal(10, 2) NOT NULL,
    placed_at datetime NOT NULL,
    FOREIGN KEY (customer_id) REFERENCES customers (id)
);
CREATE TABLE ExchangeRate (
    currency char(3) PRIMARY KEY,
    rate decimal(10, 4) NOT NULL
);

INSERT INTO customers VALUES
    (1, 'Ann', '555-0101', 1, '{"theme": "dark", "beta": true}'),
    (2, 'Zoë', '555-0102', 1, NULL),
    (3, 'Bob', NULL, 0, '{}'),
    (4, 'Eve', '555-0104', 1, NULL);
INSERT INTO orders VALUES
    (1, 1, 'paid', 30.00, '2026-03-01 09:00:00'),
    (2, 2, 'paid', 12.50, '2026-03-01 10:30:00'),
    (4, 3, 'paid', 99.90, '2026-03-02 08:15:00'),
    (5, 4, 'open', 7.00, '2026-03-03 17:45:00');
INSERT INTO ExchangeRate VALUES ('CHF', 1.2500), ('EUR', 1.0845);

DROP USER IF EXISTS practice;
CREATE USER practice IDENTIFIED BY 'practice';
GRANT SELECT ON practice_shop.* TO practice;
