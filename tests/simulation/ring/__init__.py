"""The simulation of a repair service under a placement: stores on a ring that changes while they repair.

Each node reads its own view of the ring, which may be old. A seed chooses one to three copies and some of the faults.
Disks are durable, except in :mod:`.disks`. The application writes to some of the owners and moves
no row, so only repairs do. In some seeds, all or some nodes run a scheduler. In some, nodes crash or stop at a chosen
step of a repair.
"""
