"""Wraps a row store with the index and the watermarks that repair needs."""
