"""The ``RowStore`` base class, and its in-memory and LMDB implementations."""
