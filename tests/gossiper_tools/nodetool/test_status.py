"""Tests the table of `status` for members that share an address."""

from antientropy.sharding.v1.admin_pb2 import DescribeRingResponse
from gossiper.v1 import admin_pb2 as pb
from gossiper_tools.nodetool.members import list_members
from gossiper_tools.nodetool.status import StatusView, format_status, status_to_json

ENDPOINT = "127.0.0.1:7000"


def test_worker_at_the_address_of_a_stopped_owner_owns_nothing():
    view = pb.GetClusterViewResponse()
    view.endpoints.add(endpoint=ENDPOINT, liveness=pb.LIVENESS_ALIVE).states.add(key="HOST_ID", value="worker")
    ring = DescribeRingResponse(replication_factor=1, partitions=[{}] * 4)
    ring.members.add(endpoint=ENDPOINT, host_id="owner", owned_count=3)
    status = StatusView(view, pb.GetNodeInfoResponse(), list_members(view, ring), {}, "", ring)
    shares = {node["host_id"]: node["owns_ratio"] for node in status_to_json(status)["nodes"]}
    assert shares == {"worker": 0, "owner": 0.75}
    assert format_status(status, color=False, width=None).count("75.0%") == 1
