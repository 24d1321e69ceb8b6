"""The gRPC admin service, on every member's own port, that ``nodetool`` uses to inspect and operate it.

Every call needs the secret, or the certificate of an operator or a node. With ``plaintext``, anyone who can reach the
port can remove nodes from the cluster.
"""

from gossiper.member.admin import (
    DRAINED_MESSAGE,
    GOSSIP_ENDED_MESSAGE,
    LEFT_CLUSTER_MESSAGE,
    WAIT_SECONDS_MAX,
    Application,
    GossipAdmin,
)
from peerkit.system import get_resident_memory_bytes

__all__ = [
    "DRAINED_MESSAGE",
    "GOSSIP_ENDED_MESSAGE",
    "LEFT_CLUSTER_MESSAGE",
    "WAIT_SECONDS_MAX",
    "Application",
    "GossipAdmin",
    "get_resident_memory_bytes",
]
