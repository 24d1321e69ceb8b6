"""The rules of a replicator, written without I/O, clocks, randomness, asyncio or protobuf."""
