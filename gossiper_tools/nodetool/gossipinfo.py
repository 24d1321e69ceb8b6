"""The ``gossipinfo`` command, which shows the raw gossip state of every endpoint."""

from typing import Any, Final

from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import (
    address_sort_key,
    get_enum_name,
    message_to_dict,
)
from peerkit.logs import escape_unprintable, format_rfc3339
lazy from gossiper.v1.admin_pb2 import GetClusterViewResponse

#: The display order of the states, as in Cassandra's ``ApplicationState``. Other states are listed last.
_STATE_ORDER: Final = (
    "STATUS",
    "LOAD",
    "DC",
    "RACK",
    "RELEASE_VERSION",
    "NET_VERSION",
    "HOST_ID",
    "INTERNAL_ADDRESS_AND_PORT",
)
#: The number of intervals by which a heartbeat must lag before the output explains that.
OUTDATED_INTERVALS: Final = 10


def format_gossipinfo(view: GetClusterViewResponse) -> str:
    """Format ``gossipinfo`` as Cassandra does: each address, followed by its indented states."""
    lines = []
    for endpoint in view.endpoints:
        lines += [endpoint.endpoint, f"  generation:{endpoint.generation}", f"  heartbeat:{endpoint.heartbeat}"]
        lines += [f"  {state.key}:{state.version}:{state.value}" for state in endpoint.states]
    if _has_outdated_heartbeats(view):
        lines += ["", "Note: with monitors, the heartbeat of a live member advances only on the node that watches it."]
    return "\n".join(map(escape_unprintable, lines)) + "\n"


def _has_outdated_heartbeats(view: GetClusterViewResponse) -> bool:
    """Return True if the heartbeats of the live members date from very different times."""
    members = [endpoint for endpoint in view.endpoints if get_enum_name(endpoint, "liveness") == "up"]
    times_ms = [1000 * member.generation + member.heartbeat * member.interval_ms for member in members]
    latest_ms = max(times_ms, default=0)
    return any(
        latest_ms - time_ms > OUTDATED_INTERVALS * member.interval_ms
        for member, time_ms in zip(members, times_ms, strict=True)
    )


def _state_sort_key(key: str) -> tuple[int, str]:
    return (_STATE_ORDER.index(key) if key in _STATE_ORDER else len(_STATE_ORDER), key)


def gossipinfo_to_json(view: GetClusterViewResponse) -> dict[str, Any]:
    """Return the JSON output of ``gossipinfo``."""
    content = message_to_dict(view)
    for endpoint in content["endpoints"]:
        endpoint["generation_time"] = format_rfc3339(endpoint["generation"])
        endpoint["interval_seconds"] = endpoint.pop("interval_ms") / 1000
        endpoint["liveness"] = endpoint["liveness"] or "unknown"
    return content


@node_command(
    "nodetool gossipinfo",
    "nodetool gossipinfo --output json | jq '.endpoints[].generation'",
)
def gossipinfo(options: Options) -> None:
    """Show the gossip state of every endpoint.

    Each state is shown as KEY:version:value. Endpoints that have left are listed until their state expires.
    """
    with connect(options) as node:
        view = node.query("GetClusterView")
    view.endpoints.sort(key=lambda endpoint: address_sort_key(endpoint.endpoint))
    for endpoint in view.endpoints:
        endpoint.states.sort(key=lambda state: _state_sort_key(state.key))
    options.show(gossipinfo_to_json(view), format_gossipinfo(view))
