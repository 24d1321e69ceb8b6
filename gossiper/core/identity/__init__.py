"""Node identity: the local generation and values, and the removal of other nodes."""
