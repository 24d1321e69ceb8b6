"""Tests of nodetool against the port of a repair service without gossip."""

from collections.abc import AsyncIterator

import pytest
from commands import run_nodetool, serve_admin

from antientropy import FixedMembership, MemoryRowStore, RepairAdmin, RepairService

GOSSIP_COMMANDS = (
    "status,why 127.0.0.2:7100,describecluster,info,version,netstats,gossipinfo,"
    "failuredetector,statusgossip,getseeds,reloadseeds,drain,decommission,assassinate 127.0.0.2:7100,cleanup,"
    "removenode 00000000-0000-4000-8000-000000000001,setreplicationfactor 3,recreate,jobs,maps,getentry flags key,"
    "setentry flags key 1,deleteentry flags key,event deploy"
)
REPAIR_COMMANDS = "repair,repair --key key,repair -pr,repair_admin,replicas,getstreamthroughput,setstreamthroughput 200"


@pytest.fixture
async def port() -> AsyncIterator[int]:
    async with (
        RepairService({"kv": MemoryRowStore()}, FixedMembership("127.0.0.1:7100", [])) as service,
        serve_admin(None, RepairAdmin(service).register) as port,
    ):
        yield port


@pytest.mark.parametrize("command", GOSSIP_COMMANDS.split(","))
async def test_command_that_needs_gossip_names_those_that_work(
    capsys: pytest.CaptureFixture[str], port: int, command: str
) -> None:
    result = await run_nodetool(capsys, *command.split(), port=port)
    result.assert_error(1, "without gossip", "repair_admin")
    assert "-p" not in result.err


@pytest.mark.parametrize("command", REPAIR_COMMANDS.split(","))
async def test_repair_command_works(capsys: pytest.CaptureFixture[str], port: int, command: str) -> None:
    assert (await run_nodetool(capsys, *command.split(), port=port)).status == 0


@pytest.mark.parametrize(
    ("command", "status", "keyword"),
    [
        ("ring", 1, "placement"),
        ("getendpoints kv key", 1, "placement"),
        ("repair -local", 2, "-local"),
        ("repair --cluster shop", 1, "--cluster"),
        ("repair_admin schedule", 1, "schedule"),
    ],
)
async def test_unsupported_part_of_a_repair_command_is_named(
    capsys: pytest.CaptureFixture[str], port: int, command: str, status: int, keyword: str
) -> None:
    result = await run_nodetool(capsys, *command.split(), port=port)
    result.assert_error(status, keyword)
    assert "repair_admin" not in result.err
