"""Provides the transports that carry gossip between peers: gRPC, and an in-memory one for tests."""
