"""Explanations of why a node is considered up or down, as structured data and as text."""
