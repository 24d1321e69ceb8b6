"""The row stores: in LMDB, in memory, and in an application's database."""
