"""The commands of ``kvstore`` without a node: usage, unreachable nodes, input files."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from commands import Ran
from hypothesis import given
from hypothesis import strategies as st

from gossiper_tools.kvstore.cli import main
from gossiper_tools.kvstore.client import KeyValue
from gossiper_tools.kvstore.coordinator import Mutation
from gossiper_tools.kvstore.devcluster import demo
from gossiper_tools.kvstore.errors import InputError, NotEnoughReplicasError
from gossiper_tools.kvstore.jsonl import load_file, one_line, row_json
from peerkit.files import lock_file


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Callable[..., Ran]:
    """``run("get", "city")`` runs the command in this process."""
    return lambda *arguments: Ran(main(arguments), *capsys.readouterr())


Run = Callable[..., Ran]


class Recorder:
    """Takes what a load writes."""

    def __init__(self, fail_after: int | None = None) -> None:
        self.batches: list[list[Mutation]] = []
        self.fail_after = fail_after

    def write(self, mutations: Sequence[Mutation]) -> int:
        if self.fail_after is not None and len(self.batches) == self.fail_after:
            raise NotEnoughReplicasError("needs 2 of 3 replicas, 1 alive")
        self.batches.append(list(mutations))
        return 1

    @property
    def rows(self) -> dict[bytes, bytes]:
        return {mutation.key: mutation.value for batch in self.batches for mutation in batch}


def load(path: Path, recorder: Recorder | None = None) -> Recorder:
    recorder = recorder or Recorder()
    count = load_file(recorder, path)  # type: ignore[arg-type]  # stands for a client
    assert count == sum(map(len, recorder.batches))
    return recorder


COMMANDS = ["serve", "cluster", "put", "get", "delete", "scan", "load", "demo"]


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_explains_itself_with_examples(run: Run, command: str) -> None:
    help_page = run(command, "--help")
    assert help_page.status == 0
    assert f"kvstore {command}" in help_page.out.partition("Examples:")[2]


def test_a_cluster_does_not_start_over_one_that_runs(run: Run, tmp_path: Path) -> None:
    lock, ready = tmp_path / "node2" / "data" / "gossip" / "gossip.lock", tmp_path / "node2" / "ready.json"
    lock.parent.mkdir(parents=True)
    held = lock_file(lock)
    lock.write_text("4711\n")
    ready.write_text("{}")
    ran = run("cluster", "--data", str(tmp_path), "--base-port", "0")
    held.release()
    assert (ran.status, ran.out, ready.exists()) == (1, "", True)
    assert ran.err == (
        f"kvstore: node2 in {tmp_path} is running (process 4711); stop it first, or give another --data\n"
    )


def test_a_cluster_whose_ports_are_taken_leaves_no_directories(run: Run, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        ran = run("cluster", "--data", str(tmp_path / "new"), "--base-port", str(port))
    assert (ran.status, ran.out) == (1, "")
    assert ran.err.startswith(f"kvstore: cannot listen on 127.0.0.1:{port}: Address already in use; stop ")
    assert not (tmp_path / "new").exists()


def test_a_demo_that_fails_keeps_its_logs(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_demo: demo.Demo) -> int:
        raise demo.DemoError("not so")

    monkeypatch.setattr(demo.Demo, "run", fail)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    ran = run("demo", "--rows", "1000")
    (kept,) = tmp_path.iterdir()
    assert ran == Ran(1, "", f"kvstore: not so\nthe logs and data of the nodes are kept in {kept}\n")


def test_without_a_command_it_shows_its_help(run: Run) -> None:
    assert run() == run("--help")


def test_help_loads_nothing_heavy() -> None:
    code = (
        "import sys\nfrom gossiper_tools.kvstore.cli import main\nmain(['--help'])\n"
        "print(sorted({'grpc', 'numpy', 'lmdb', 'rich', 'asyncio'} & set(sys.modules)), file=sys.stderr)"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=True)
    assert "Commands:" in result.stdout
    assert result.stderr == "[]\n"


@pytest.mark.parametrize(
    "arguments",
    [
        ["no-such-command"],
        ["list"],
        ["put", "only-a-key"],
        ["get", "k", "--node", "nowhere"],
        ["cluster", "--nodes", "0"],
        ["serve"],
        ["serve", "--data-dir", "x", "--replication-factor", "many"],
    ],
)
def test_wrong_usage_is_one_line_and_status_2(run: Run, arguments: list[str]) -> None:
    ran = run(*arguments)
    assert (ran.status, ran.out) == (2, "")
    assert ran.err.startswith("kvstore: ")
    assert len(ran.err.splitlines()) == 1


def test_serve_tells_all_faults_of_the_settings(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('data_dir = "d"\nreplication_factor = 0\nrack = ""\n')
    ran = run("serve", "--config", str(file), "--phi-threshold", "-1")
    assert ran.status == 2
    assert len(ran.err.splitlines()) == 3
    assert "kvstore: command line: phi_threshold: must be" in ran.err


def test_a_node_that_cannot_be_reached_is_status_5(run: Run) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        assert run("get", "k", "--node", address, "--timeout", "0.2") == Ran(
            5, "", f"kvstore: no answer from {address} in time; is it overloaded or stopped?\n"
        )
    for command in (["put", "k", "v"], ["scan"]):
        assert run(*command, "--node", address) == Ran(
            5, "", f"kvstore: cannot reach {address}: connection refused; is the node running?\n"
        )
    missing = run("load", "none.jsonl", "--node", address)
    assert missing == Ran(1, "", "kvstore: none.jsonl: cannot be read: No such file or directory\n")
    assert run("get", "k" * 481).err == "kvstore: a key has 1 to 480 bytes, this one has 481\n"


def test_values_that_are_no_text_are_kept_as_json(tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text('{"key": "a", "value": "text"}\n\n{"key": "b", "value": {"n": 1}}\n{"key": 7, "value": null}\n')
    assert load(path).rows == {b"a": b"text", b"b": b'{"n":1}', b"7": b"null"}


@pytest.mark.parametrize(
    ("line", "text"),
    [
        (b"nonsense", "is not JSON"),
        (b"\xff", "is not JSON"),
        (b"[1]", "is not a JSON object"),
        (b'{"value": "x"}', "has neither key nor key_base64"),
        (b'{"key": "x"}', "has neither value nor value_base64"),
        (b'{"key_base64": "!!", "value": ""}', "Only base64 data is allowed"),
        (b'{"key": "\\ud800", "value": ""}', "surrogate"),
        (b'{"key": "%s", "value": ""}' % (b"k" * 481), "a key has 1 to 480 bytes, this one has 481"),
        (b"[" * 100_000, "is not JSON"),
    ],
)
def test_a_faulty_line_ends_a_load_and_keeps_the_rows_before(tmp_path: Path, line: bytes, text: str) -> None:
    path, recorder = tmp_path / "rows.jsonl", Recorder()
    path.write_bytes(b'{"key": "a", "value": "b"}\n' + line + b"\n")
    with pytest.raises(InputError, match=text) as caught:
        load(path, recorder)
    assert str(caught.value).startswith(f"{path}:2: ")
    assert recorder.rows == {b"a": b"b"}


def test_batches_keep_rows_and_bytes(tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(json.dumps({"key": f"k{n}", "value": "x" * 400_000}) + "\n" for n in range(12)))
    assert [len(batch) for batch in load(path).batches] == [5, 5, 2]


def test_a_failed_write_says_how_much_was_written(tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(f'{{"key": "k{n}", "value": ""}}\n' for n in range(1_100)))
    with pytest.raises(NotEnoughReplicasError, match=r"1 alive \(1,000 rows were written\)"):
        load(path, Recorder(fail_after=2))


@given(st.dictionaries(st.binary(min_size=1, max_size=40), st.none() | st.binary(max_size=40)))
def test_what_is_printed_can_be_loaded(
    tmp_path_factory: pytest.TempPathFactory, rows: dict[bytes, bytes | None]
) -> None:
    path = tmp_path_factory.mktemp("rows") / "rows.jsonl"
    printed = [row_json(KeyValue(key, value or b"", 1, value is None)) for key, value in rows.items()]
    path.write_text("".join(json.dumps(row) + "\n" for row in printed))
    loaded = [mutation for batch in load(path).batches for mutation in batch]
    assert {mutation.key: None if mutation.deleted else mutation.value for mutation in loaded} == rows


@given(st.binary(max_size=50))
def test_one_line_is_one_line(content: bytes) -> None:
    text = one_line(content)
    assert text.isprintable()
    assert len(text.splitlines()) <= 1
