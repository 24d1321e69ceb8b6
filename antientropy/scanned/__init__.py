"""An application's own store, which each repair scans into a temporary copy."""
