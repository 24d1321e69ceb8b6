"""Checks that the sender of a message belongs to this cluster. gossip.proto states the rules for protocol versions."""

from __future__ import annotations

from gossiper.core.messages import PROTOCOL_VERSION, PROTOCOL_VERSION_MIN, Sender
from gossiper.errors import PeerProtocolError


def check_compatibility(local: Sender, sender: Sender) -> None:
    """Check that ``sender`` can be a member of the cluster of the node ``local``.

    Raises:
        PeerProtocolError: If it has another cluster name or method of failure detection, or no common version.
    """
    if sender.cluster_name != local.cluster_name:
        raise PeerProtocolError(
            "cluster_mismatch", f"expected cluster name {local.cluster_name!r}, got {sender.cluster_name!r}"
        )
    check_protocol_version(sender)
    if sender.failure_detection != local.failure_detection:
        raise PeerProtocolError(
            "failure_detection",
            f"{local.endpoint} uses {local.failure_detection!r}, but {sender.endpoint} uses "
            f"{sender.failure_detection!r}; give all nodes the same setting",
        )


def check_protocol_version(sender: Sender) -> int:
    """Return the highest protocol version that both this node and ``sender`` support.

    Raises:
        PeerProtocolError: If there is no such version, or the message is written in a version that this node lacks.
    """
    common_version = min(sender.version_max, PROTOCOL_VERSION)
    if common_version < max(sender.version_min, PROTOCOL_VERSION_MIN):
        older_node = sender.endpoint if sender.version_max < PROTOCOL_VERSION_MIN else "the receiver"
        advice = f"upgrade gossiper on {older_node} to a release that shares a version with the other node"
    elif not PROTOCOL_VERSION_MIN <= sender.protocol_version <= PROTOCOL_VERSION:
        advice = f"the message is written in version {sender.protocol_version}, so resend it in {common_version}"
    else:
        return common_version
    # Later versions parse the start of this text, which is therefore part of the protocol.
    raise PeerProtocolError(
        "protocol_version",
        f"the receiver supports protocol versions {PROTOCOL_VERSION_MIN}-{PROTOCOL_VERSION}, "
        f"and {sender.endpoint} supports {sender.version_min}-{sender.version_max}; {advice}",
    )
