"""Converts between protobuf bytes and the core's messages, and validates everything that peers send."""
