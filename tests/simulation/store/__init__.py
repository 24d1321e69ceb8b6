"""The ``--store`` mode, which runs real ``ShardedNode`` objects through faults and handoffs.

Clients read and write a few keys (``clients``) while an operator changes the cluster and things fail (``faults``). The
history of each key must be linearizable (``history``), and every change to a store is checked against what the clients
were promised (``oracle``). Repair sessions must stay within their ranges (``gaps``). Then the faults end, and the
cluster must come to rest by itself (``phases``). With ``--database``, the rows are in an ``ApplicationRowStore``
whose functions fail too (``database``). In half of the seeds, the clients also update keys (``updates``).
"""
