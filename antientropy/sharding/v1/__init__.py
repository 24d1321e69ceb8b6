"""Protobuf and gRPC code generated from proto/. Do not edit."""
