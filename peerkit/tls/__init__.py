"""Mutual TLS for gRPC, from a shared secret or from certificates in files."""
