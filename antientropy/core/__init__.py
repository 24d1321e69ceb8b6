"""The repair algorithms, written without I/O, clocks, randomness, asyncio or protobuf."""
