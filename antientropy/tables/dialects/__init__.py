"""Adapts comparison and repair to each supported database, with one module per database."""
