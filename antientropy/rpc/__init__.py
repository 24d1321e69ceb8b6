"""Carries repair requests between nodes: the client, the codec, the gRPC transport and the throttle."""
