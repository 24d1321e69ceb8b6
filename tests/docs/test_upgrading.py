"""Runs the procedures in docs/upgrading.md."""

from pathlib import Path

import pytest
from kv_nodes import InProcessNodes, create_client
from pages import assert_output_matches, find_code_blocks, parse_session

pytestmark = pytest.mark.slow

PAGE = "upgrading.md"
SESSION = dict(parse_session("".join(find_code_blocks(PAGE, "console"))))


async def test_kvstore_serves_during_the_upgrade_of_a_node(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    drain, *later_commands = (command for command in SESSION if command.startswith("nodetool"))
    async with InProcessNodes(tmp_path, capsys) as nodes:
        seed, _, node = await nodes.start_cluster("a", "b", "c")

        async def run(command: str) -> None:
            result = await nodes.nodetool(node, *command.split()[1:])
            assert result.status == 0, result
            assert_output_matches(SESSION[command], result.out)

        await run(drain)
        await nodes.stop("c")
        async with create_client(seed) as client:
            await client.put(b"city", b"Paris")
        node = await nodes.start("c", seeds=(nodes.get_address("a"),), replication_factor=3)
        for command in later_commands:
            await run(command)
