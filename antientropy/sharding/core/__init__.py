"""The rules of the roster, placement and quorums, written without I/O, clocks, randomness, asyncio or protobuf."""
