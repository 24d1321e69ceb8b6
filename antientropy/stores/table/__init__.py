"""The rules by which an :class:`.ApplicationRowStore` uses an application's table, whose functions it does not trust.

1. A row counts only if the index vouches for it (``state``). A row that differs is never read, and ``audit`` replaces
   it only with a row that has the digest of the index.
2. A rejected write is undone as a whole (``writes``), whatever its columns have done to the values or the ``keys``.
3. A row is blamed for a failure only if the table takes another one (``blame``). Otherwise the storage has failed.
"""
