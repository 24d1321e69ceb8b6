"""The election of a leader for each role."""
