"""The hash tree and the sketches that a replica keeps over its rows."""
