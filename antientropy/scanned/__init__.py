"""Makes a replica of an application's own store, by scanning it into a temporary file for each repair."""
