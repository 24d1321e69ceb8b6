"""Repairs under a placement, which move stray rows to their owners and then drop them."""
