"""Provides the gRPC plumbing that all packages share: channels, servers and admission control."""
