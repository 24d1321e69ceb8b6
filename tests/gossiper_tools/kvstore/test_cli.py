"""Tests of the ``kvstore`` commands that need no node: usage errors, unreachable nodes and input files."""

import gzip
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import threading
import time
import unicodedata
from collections.abc import Callable, Sequence
from pathlib import Path
from unittest.mock import patch

import pytest
from commands import CommandResult
from hypothesis import given
from hypothesis import strategies as st
from kv_nodes import fails_with

from antientropy import token_of
from gossiper_tools.kvstore.cli import main
from gossiper_tools.kvstore.client import KeyValue, Mutation
from gossiper_tools.kvstore.devcluster import demo
from gossiper_tools.kvstore.devcluster.children import reserve_port
from gossiper_tools.kvstore.errors import InputError, KvStoreError
from gossiper_tools.kvstore.jsonl import format_row, row_to_json
from gossiper_tools.kvstore.load import load_file
from peerkit.files import FileLock


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Callable[..., CommandResult]:
    """Return a function that runs a command in this process, such as ``run("get", "city")``."""
    return lambda *arguments: CommandResult(main(arguments), *capsys.readouterr())


Run = Callable[..., CommandResult]


class RecordingClient:
    """A fake client that records the batches written by a load."""

    def __init__(self, fail_after: int | None = None) -> None:
        self.batches: list[list[Mutation]] = []
        self.fail_after = fail_after

    def write(self, mutations: Sequence[Mutation]) -> int:
        if self.fail_after is not None and len(self.batches) == self.fail_after:
            raise KvStoreError("needs 2 of 3 replicas, 1 alive", "not_enough_replicas")
        self.batches.append(list(mutations))
        return 1

    @property
    def rows(self) -> dict[bytes, bytes]:
        return {mutation.key: mutation.value for batch in self.batches for mutation in batch}


def load(path: Path, recorder: RecordingClient | None = None) -> RecordingClient:
    recorder = recorder or RecordingClient()
    count = load_file(recorder, path)  # type: ignore[arg-type]  # the recorder replaces a client
    assert count == sum(map(len, recorder.batches))
    return recorder


COMMANDS = ["serve", "cluster", "put", "get", "delete", "scan", "load", "backup", "restore", "demo"]


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_examples_in_its_help(run: Run, command: str) -> None:
    help_page = run(command, "--help")
    assert help_page.status == 0
    assert f"kvstore {command}" in help_page.out.partition("Examples:")[2]


def test_cluster_does_not_start_in_the_directory_of_a_running_cluster(run: Run, tmp_path: Path) -> None:
    lock_path, ready_file = tmp_path / "node2" / "data" / "gossip" / "gossip.lock", tmp_path / "node2" / "ready.json"
    lock_path.parent.mkdir(parents=True)
    file_lock = FileLock(lock_path)
    lock_path.write_text("4711\n")
    ready_file.write_text("{}")
    result = run("cluster", "--data-dir", str(tmp_path), "--base-port", "0")
    file_lock.release()
    assert (result.status, result.out, ready_file.exists()) == (1, "", True)
    result.assert_error(1, "node2", str(tmp_path), "4711", "--data-dir")


def test_cluster_leaves_no_directories_if_its_ports_are_in_use(run: Run, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        result = run("cluster", "--data-dir", str(tmp_path / "new"), "--base-port", str(port))
    assert (result.status, result.out) == (1, "")
    result.assert_error(1, f"127.0.0.1:{port}", "Address already in use")
    assert not (tmp_path / "new").exists()


def test_failed_demo_keeps_its_logs(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_demo: demo.Demo) -> None:
        raise demo.DemoError("step failed")

    monkeypatch.setattr(demo.Demo, "run", fail)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    result = run("demo", "--rows", "1000")
    (log_directory,) = tmp_path.iterdir()
    assert (result.status, result.out) == (1, "")
    assert result.err.startswith("kvstore: step failed\n")
    assert str(log_directory) in result.err


def test_help_is_shown_without_a_command(run: Run) -> None:
    assert run() == run("--help")


def test_help_imports_no_heavy_modules() -> None:
    code = (
        "import sys\nfrom gossiper_tools.kvstore.cli import main\nmain(['--help'])\n"
        "print(sorted({'grpc', 'numpy', 'lmdb', 'rich', 'asyncio', 'difflib'} & set(sys.modules)), file=sys.stderr)"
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
def test_usage_error_prints_one_line_and_exits_with_2(run: Run, arguments: list[str]) -> None:
    result = run(*arguments)
    assert (result.status, result.out) == (2, "")
    assert result.err.startswith("kvstore: ")
    assert len(result.err.splitlines()) == 1


def test_serve_reports_all_invalid_settings(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('data_dir = "d"\nreplication_factor = 0\ncluster_name = ""\n')
    result = run("serve", "--config", str(file), "--interval-seconds", "-1")
    assert result.status == 2
    assert len(result.err.splitlines()) == 3
    assert "interval_seconds" in result.err


def test_unreachable_node_exits_with_5(run: Run) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        run("get", "k", "--node", address, "--timeout", "0.2").assert_error(5, address, "timed")
    for command in (["put", "k", "v"], ["scan"]):
        run(*command, "--node", address).assert_error(5, address, "refused")
    missing_file = run("load", "none.jsonl", "--node", address)
    missing_file.assert_error(1, "none.jsonl", "No such file")


def test_non_string_values_are_stored_as_json(tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text('{"key": "a", "value": "text"}\n\n{"key": "b", "value": {"n": 1}}\n{"key": 7, "value": [null]}\n')
    assert load(path).rows == {b"a": b"text", b"b": b'{"n":1}', b"7": b"[null]"}


@pytest.mark.parametrize(
    ("line", "text"),
    [
        (b"nonsense", "invalid JSON"),
        (b"\xff", "invalid JSON"),
        (b"[1]", "JSON object"),
        (b"city;Paris", "convert CSV"),
        (b'{"key": "M\xfcnchen", "value": ""}', "not UTF-8"),
        (b'{"key": "x", "value": "", "deleted": 1}', "true or false, got 1"),
        (b'{"key": "x", "value": "", "Deleted": true}', "must be spelled"),
        (b'{"key": null, "value": ""}', "string or a number, got null"),
        (b'{"key": "x", "value": null}', "not be null"),
        (b'{"key": "x", "key": "y", "value": ""}', "twice"),
        (b'{"key": "x", "key_base64": "eQ==", "value": ""}', "exactly one"),
        (b'{"key_base64": 1234, "value": ""}', "must be a string"),
        (b'{"value": "x"}', "key_base64"),
        (b'{"key": "x"}', "value_base64"),
        (b'{"key_base64": "!!", "value": ""}', "Only base64 data is allowed"),
        (b'{"key": "\\ud800", "value": ""}', "surrogate"),
        (b'{"key": "%s", "value": ""}' % (b"k" * 504), "503.*504"),
        pytest.param(b'{"key": "k", "value": "%s"}' % (b"v" * 524_289), "524288.*524289", id="large value"),
        (b"[" * 100_000, "invalid JSON"),
    ],
)
def test_invalid_line_aborts_the_load_and_keeps_earlier_rows(tmp_path: Path, line: bytes, text: str) -> None:
    path, recorder = tmp_path / "rows.jsonl", RecordingClient()
    path.write_bytes(b'{"key": "a", "value": "b"}\n' + line + b"\n")
    with pytest.raises(InputError, match=text) as exc_info:
        load(path, recorder)
    assert str(exc_info.value).startswith(f"{path}:2: ")
    assert recorder.rows == {b"a": b"b"}


def test_load_batches_are_limited_by_size(tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(json.dumps({"key": f"k{n}", "value": "x" * 400_000}) + "\n" for n in range(12)))
    assert [len(batch) for batch in load(path).batches] == [5, 5, 2]


def test_failed_load_reports_the_number_of_rows_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossiper_tools.kvstore.load._WINDOW_ROWS", 500)
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(f'{{"key": "k{n}", "value": ""}}\n' for n in range(1_100)))
    with fails_with("not_enough_replicas", match="1,000"):
        load(path, RecordingClient(fail_after=2))


def format_lines(count: int, key_count: int) -> list[str]:
    return [f'{{"key": "k{number % key_count}", "value": "{number}"}}\n' for number in range(count)]


def test_load_writes_in_token_order_and_the_last_line_of_a_key_wins(tmp_path: Path) -> None:
    (path := tmp_path / "rows.jsonl").write_text("".join(format_lines(3_500, 7)))
    recorder = load(path)
    tokens = [token_of(row.key) for batch in recorder.batches for row in batch]
    assert tokens == sorted(tokens)
    assert recorder.rows == {b"k%d" % (number % 7): b"%d" % number for number in range(3_500)}


@pytest.mark.parametrize("fail_after", range(5))
def test_failed_load_can_continue_from_the_line_that_it_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fail_after: int
) -> None:
    monkeypatch.setattr("gossiper_tools.kvstore.load._WINDOW_ROWS", 1_500)
    lines = ["\n", "\n", *format_lines(3_400, 2_500)]
    (path := tmp_path / "rows.jsonl").write_text("".join(lines))
    expected_rows, recorder = load(path).rows, RecordingClient(fail_after)
    next_line = [1, 1_503, 3_003][fail_after // 2]
    with fails_with("not_enough_replicas", match=f"line {next_line} "):
        load(path, recorder)
    path.write_text("".join(lines[next_line - 1 :]))
    assert recorder.rows | load(path).rows == expected_rows


@pytest.mark.parametrize(("limit", "size"), [("_WINDOW_ROWS", 2), ("_WINDOW_BYTES", 5)])
def test_load_windows_are_limited_by_rows_and_by_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, size: int
) -> None:
    monkeypatch.setattr(f"gossiper_tools.kvstore.load.{limit}", size)
    (path := tmp_path / "rows.jsonl").write_text("".join(format_lines(5, 5)))
    assert [len(batch) for batch in load(path).batches] == [2, 2, 1]


def test_load_from_a_closed_standard_input_is_an_input_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", None)
    with pytest.raises(InputError, match="standard input is closed"):
        load(Path("-"))


def test_pipe_that_never_pauses_does_not_hold_rows_back(monkeypatch: pytest.MonkeyPatch) -> None:
    def send_until_a_row_is_written() -> None:
        with os.fdopen(write_end, "wb", buffering=0) as pipe:
            for line in format_lines(2_000, 2_000):
                sent_lines.append(pipe.write(line.encode()))
                if recorder.batches:
                    return
                time.sleep(0.005)

    monkeypatch.setattr("gossiper_tools.kvstore.load._HOLD_SECONDS_MAX", 0.1)
    (read_end, write_end), recorder, sent_lines = os.pipe(), RecordingClient(), list[int]()
    sender = threading.Thread(target=send_until_a_row_is_written)
    with os.fdopen(read_end) as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        sender.start()
        load(Path("-"), recorder)
    sender.join()
    assert len(recorder.rows) == len(sent_lines) < 2_000


@pytest.mark.slow
def test_failed_load_exits_while_its_pipe_is_still_open() -> None:
    with reserve_port() as port:
        command = [sys.executable, "-m", "gossiper_tools.kvstore", "load", "-", "--node", f"127.0.0.1:{port}"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            assert process.stdin is not None
            assert process.stderr is not None
            process.stdin.write(b'{"key": "a", "value": "b"}\n')
            process.stdin.flush()
            assert process.wait(30) == 5
            [message] = process.stderr.read().splitlines()
    assert b"line 1 " in message


@pytest.mark.slow
def test_load_and_restore_do_not_import_numpy() -> None:
    code = "import sys, gossiper_tools.kvstore.backup, gossiper_tools.kvstore.load; sys.exit('numpy' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], timeout=30, check=True)


@given(st.dictionaries(st.binary(min_size=1, max_size=40), st.none() | st.binary(max_size=40)))
def test_printed_rows_can_be_loaded_again(
    tmp_path_factory: pytest.TempPathFactory, rows: dict[bytes, bytes | None]
) -> None:
    path = tmp_path_factory.mktemp("rows") / "rows.jsonl"
    json_rows = [row_to_json(KeyValue(key, value or b"", 1, value is None)) for key, value in rows.items()]
    path.write_text("".join(json.dumps(row) + "\n" for row in json_rows))
    mutations = [mutation for batch in load(path).batches for mutation in batch]
    assert {mutation.key: None if mutation.deleted else mutation.value for mutation in mutations} == rows


_FIELDS = st.lists(
    st.sampled_from([b"\\", b"t", b"\t", b"x85", b"\x85", b"\xc2", b"(deleted)"]) | st.binary(max_size=4)
)


@given(_FIELDS.map(b"".join), st.none() | _FIELDS.map(b"".join))
def test_printed_line_shows_exactly_one_row(key: bytes, value: bytes | None) -> None:
    def unescape(match: re.Match[bytes]) -> bytes:
        char = match[0].decode("unicode_escape")
        return char.encode("latin-1" if match[0].startswith(b"\\x") else "utf-8")

    [line] = format_row(KeyValue(key, value or b"", 1, value is None)).splitlines()
    fields = [
        None if position and text == b"(deleted)" else re.sub(rb"\\(x..|u....|.)", unescape, text)
        for position, text in enumerate(line.encode().split(b"\t"))
    ]
    assert fields == [key, value]
    assert "Cc" not in set(map(unicodedata.category, line.replace("\t", "")))


def test_text_in_any_script_is_printed_as_it_is() -> None:
    text = "\u0645\u06cc\u200c\u0631\u0648\u0645\u200f 5\u00a0km \u6771\u3000\u4eac \U0001f469\u200d\U0001fae9"
    assert format_row(KeyValue(text.encode(), "\u202e".encode(), 1)) == f"{text}\t\\u202e"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_numbers_keep_their_text_however_the_file_is_saved(tmp_path: Path, encoding: str, end: str) -> None:
    values = {"1.1": "19.90", "1.10": "12345678901234567890.123", "-0": '{"é":[1e3,1.0,null]}'}
    text = "".join(f'{{"key": {key}, "value": {value}}}{end}' for key, value in values.items())
    (path := tmp_path / "rows.jsonl").write_bytes(2 * text.encode(encoding))
    assert load(path).rows == {key.encode(): value.encode() for key, value in values.items()}


def test_load_names_the_command_for_a_backup(tmp_path: Path) -> None:
    (path := tmp_path / "monday").write_bytes(gzip.compress(b'{"key": "a", "value": "b"}'))
    with pytest.raises(InputError, match="kvstore restore"):
        load(path)


def test_serve_splits_list_options_at_commas(run: Run, tmp_path: Path) -> None:
    with patch("gossiper_tools.kvstore.cli.run_node") as run_node, patch(f"{main.__module__}.configure_logging"):
        result = run("serve", f"--data-dir={tmp_path}", "--web-hosts=a.example,b.example", "--web-hosts=c.example")
    assert (result.status, result.err) == (0, "")
    assert run_node.call_args.args[0].web_hosts == ("a.example", "b.example", "c.example")
