"""Deterministic simulation of clusters under faults, in virtual time. Run ``python -m tests.simulation --help``.

The nodes are real, and only the clock, disk and network are simulated. The seed determines everything: what is
published, and which faults are injected. During a run, each node's view is checked after every engine step against what
the other nodes published (``observer``). Then fault injection stops, and the cluster must converge (``convergence``).
Other modes check leadership (``leadership``), periodic jobs (``jobs``), members that are starved of CPU (``overload``),
and the sharded store (``store``).
"""
