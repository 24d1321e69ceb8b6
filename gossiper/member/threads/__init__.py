"""Passes work between the protocol's thread and the application's, without making the former wait."""
