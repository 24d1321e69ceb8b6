"""Provides mutual TLS between peers: the certificate authority, credentials and signatures."""
