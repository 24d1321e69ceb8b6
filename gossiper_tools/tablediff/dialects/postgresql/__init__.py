"""Implements the dialect for PostgreSQL 14 or later."""
