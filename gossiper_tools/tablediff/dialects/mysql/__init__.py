"""Implements the dialect for MySQL 8 and MariaDB 10.6 or later."""
