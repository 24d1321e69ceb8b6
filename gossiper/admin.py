"""The gRPC admin service, on every member's own port, that ``nodetool`` uses to inspect and operate it.

Every call needs the secret, or the certificate of an operator or a node. With ``plaintext``, anyone who can reach the
port can remove nodes from the cluster.
"""

from gossiper.member.admin import Application, GossipAdmin

__all__ = ["Application", "GossipAdmin"]
