"""The repair algorithms, which have no I/O, clock or source of randomness, and do not use asyncio or protobuf."""
