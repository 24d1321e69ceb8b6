"""The RPC layer of repair: the client, the codec, the gRPC transport and the throttle."""
