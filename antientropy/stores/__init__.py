"""The ``RowStore`` protocol, and its in-memory and LMDB implementations."""
