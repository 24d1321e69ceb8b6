"""The ``describecluster`` command, which summarizes the nodes, versions and keyspaces of the cluster."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from gossiper_tools.nodetool.members import list_members
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.ring import ring_state_to_json
from peerkit.logs import escape_unprintable
lazy from antientropy.sharding.v1.admin_pb2 import DescribeRingResponse
lazy from antientropy.v1.admin_pb2 import DescribeReplicaResponse
lazy from gossiper.v1.admin_pb2 import GetClusterViewResponse


def cluster_to_json(
    view: GetClusterViewResponse, replicas: Sequence[DescribeReplicaResponse], ring: DescribeRingResponse | None
) -> dict[str, Any]:
    """Return the JSON output of ``describecluster``."""
    members = list_members(view, ring)
    releases: dict[str, list[str]] = {}
    for member in members:
        releases.setdefault(member.values.get("RELEASE_VERSION", "UNKNOWN"), []).append(member.endpoint)
    node_counts = Counter(member.datacenter for member in members)
    down_counts = Counter(member.datacenter for member in members if not member.alive)
    states = Counter(member.state[1] for member in members)
    return {
        "cluster_name": view.cluster_name,
        "node_counts": {
            "live": len(members) - down_counts.total(),
            **{state: states[state] for state in ("joining", "moving", "leaving")},
            "unreachable": down_counts.total(),
        },
        "datacenters": [
            {"name": name, "node_count": node_counts[name], "down_count": down_counts[name]}
            for name in sorted(node_counts)
        ],
        "release_versions": [
            {"release_version": version, "endpoints": endpoints} for version, endpoints in sorted(releases.items())
        ],
        "keyspaces": [
            {
                "keyspace": replica.keyspace,
                "replication_factor": replica.replication_factor or None,
                "replicas": list(replica.replicas),
            }
            for replica in replicas
        ],
        **({} if ring is None else ring_state_to_json(ring)),
    }


def format_describecluster(content: Mapping[str, Any]) -> str:
    """Format ``describecluster`` as Cassandra does, without the snitch, the partitioner and the schemas."""
    lines = ["Cluster Information:", f"\tName: {escape_unprintable(content['cluster_name'])}", ""]
    lines.append("Stats for all nodes:")
    lines += [f"\t{name.capitalize()}: {count}" for name, count in content["node_counts"].items()]
    lines += ["", "Data Centers: "]
    lines += [
        f"\t{escape_unprintable(datacenter['name'])} "
        f"#Nodes: {datacenter['node_count']} #Down: {datacenter['down_count']}"
        for datacenter in content["datacenters"]
    ]
    lines += ["", "Database versions:"]
    for version in content["release_versions"]:
        endpoints = ", ".join(map(escape_unprintable, version["endpoints"]))
        lines += [f"\t{escape_unprintable(version['release_version'])}: [{endpoints}]", ""]
    if content["keyspaces"]:
        lines.append("Keyspaces:")
    lines += [
        f"\t{escape_unprintable(keyspace['keyspace'])} -> Replication factor: "
        f"{keyspace['replication_factor'] or 'unknown'}"
        for keyspace in content["keyspaces"]
    ]
    lines += [f"\nNote: {warning}" for warning in content.get("warnings", ())]
    return "\n".join(lines).rstrip("\n")


@node_command("nodetool describecluster", "nodetool describecluster --output json | jq '.release_versions | length'")
def describecluster(options: Options) -> None:
    """Show the cluster's name, node counts and versions."""
    with connect(options) as node:
        view = node.query("GetClusterView")
        replicas = node.describe_replicas()
        ring = node.describe_ring()
    content = cluster_to_json(view, replicas, ring)
    options.show(content, format_describecluster(content))
