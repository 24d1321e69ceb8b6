"""The ``--sharded`` mode, which runs real :class:`~antientropy.ShardedNode` objects through changes of topology.

An operator adds, decommissions, removes, replaces, wipes and restores nodes (``faults``) while clients write and delete
(``clients``). Every change to a store is checked against what the clients were promised (``oracle``). Then the faults
end, and the cluster must come to rest with every row on exactly its owners (``phases``).
"""
