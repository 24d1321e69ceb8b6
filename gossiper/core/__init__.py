"""The gossip protocol logic. It performs no I/O, has no clock or random source, and avoids asyncio and protobuf."""
