"""Creates `shop.db` and `copy.db`. In the copy, one order is different and one is missing."""

import sqlite3
from contextlib import closing

ORDERS = [(1, "Ann", 30, "paid"), (2, "Bob", 12.5, "paid"), (3, "Eve", 7, "open")]

for file, rows in ("shop.db", ORDERS), ("copy.db", [ORDERS[0], (2, "Bob", 12.5, "open")]):
    with closing(sqlite3.connect(file)) as database, database:
        database.execute("DROP TABLE IF EXISTS orders")
        database.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, total REAL, status TEXT)")
        database.executemany("INSERT INTO orders VALUES (?, ?, ?, ?)", rows)
