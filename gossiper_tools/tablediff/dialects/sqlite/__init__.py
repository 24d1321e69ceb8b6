"""Implements the dialect for SQLite 3.37 or later."""
