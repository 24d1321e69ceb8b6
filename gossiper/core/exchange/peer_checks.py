"""Checks that the sender of a message belongs to this cluster. gossip.proto states the rules for protocol versions."""

from gossiper.core.model.effects import ReplyReceived, SendFailed
from gossiper.core.model.messages import PROTOCOL_VERSION, PROTOCOL_VERSION_MIN, Receipt, Sender
from gossiper.core.state.cluster import ClusterState
from gossiper.errors import PeerProtocolError


def check_peer(state: ClusterState, sender: Sender) -> None:
    """Check that ``sender`` can be a member of this cluster.

    Raises:
        PeerProtocolError: If it has another cluster name or method of failure detection, no common version, or an
            address that is not allowed.
    """
    local = state.sender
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
    if sender.endpoint != local.endpoint and not state.is_allowed(sender.endpoint):
        raise PeerProtocolError("not_allowed", f"{sender.endpoint} is not in this node's allowed_networks")


def find_reply_failure(state: ClusterState, event: ReplyReceived) -> SendFailed | None:
    """Return the failure that a reply amounts to if its sender cannot be a member, and otherwise None."""
    try:
        if not isinstance(event.reply, Receipt):
            check_peer(state, event.reply.sender)
    except PeerProtocolError as error:
        return SendFailed(event.peer, event.request, error.reason, str(error), is_permanent=True)
    return None


def check_protocol_version(sender: Sender) -> None:
    """Check that this node and ``sender`` support a common protocol version.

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
        return
    # gossip.proto promises the start of this text to other implementations, so it is part of the protocol.
    raise PeerProtocolError(
        "protocol_version",
        f"the receiver supports protocol versions {PROTOCOL_VERSION_MIN}-{PROTOCOL_VERSION}, "
        f"and {sender.endpoint} supports {sender.version_min}-{sender.version_max}; {advice}",
    )
