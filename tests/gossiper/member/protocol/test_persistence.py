"""Tests for a member's data files: durability, corruption detection and exclusive ownership."""

import errno
import os
import subprocess
import sys
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from effort import scale_for_soak
from engine_cluster import Cluster
from hypothesis import given, settings
from hypothesis import strategies as st
from interleaving import interleave

from gossiper.core.model.effects import LeaveRequested
from gossiper.core.model.messages import PROTOCOL_VERSION, EndpointState, GossipDigestAck2, Sender
from gossiper.core.state.quarantine import SavedPeer, round_seen_time
from gossiper.errors import LocalStateError
from gossiper.limits import INTEGER_MAX
from gossiper.member.protocol.persistence import (
    IDENTITY_FILE_NAME,
    LOCK_NAME,
    PEERS_FILE_NAME,
    HostIdentity,
    MemberFiles,
    _write_with_checksum,
    collect_peer_states,
    decode_saved_peers,
    reset_identity,
    select_gone_states,
)
from gossiper.wire import codec

HOST_ID = "6f9619ff-8b86-4d01-b42d-00cf4fc964ff"
OTHER_ID = "11111111-2222-4333-8444-555555555555"
SENDER = Sender("test", PROTOCOL_VERSION, "10.0.0.9:7000", 1_764_000_000)
PEERS = tuple(EndpointState(f"10.0.0.{n}:7000", 1_764_000_000, 1000, 5, 0, 0) for n in range(3))


def write_member_files(directory: Path, generation: int = 5) -> Path:
    """Write the files of a previous run to ``directory`` and return the path of the identity file."""
    with MemberFiles(directory) as files:
        files.load_for_start(HOST_ID)
        files.store_generation(generation)
        files.store_peers(SENDER, PEERS)
    return directory / IDENTITY_FILE_NAME


def load_identity(directory: Path) -> HostIdentity:
    with MemberFiles(directory) as files:
        return files.load()


def make_failing_call(error_code: int) -> Callable[..., Any]:
    def fail(*_: object, **__: object) -> Any:
        raise OSError(error_code, os.strerror(error_code))

    return fail


# -- identity ----------------------------------------------------------------------------------------------------------


def test_the_first_start_has_no_generation_and_a_new_host_id(tmp_path: Path) -> None:
    with MemberFiles(tmp_path / "a" / "b") as files:
        first = files.load()
        assert first.generation is None
        assert str(uuid.UUID(first.host_id)) == first.host_id
        files.store_generation(7)
    assert load_identity(tmp_path / "a" / "b") == HostIdentity(7, first.host_id)


def test_identity_file_has_the_documented_format(tmp_path: Path) -> None:
    lines = write_member_files(tmp_path, 1_764_000_000).read_text().splitlines()
    assert lines[:3] == ["gossiper-identity 1", "generation 1764000000", f"host_id {HOST_ID}"]
    assert lines[3:] == ["checksum 0c705ca8777d96f2927d1faecd7b360f"]


@pytest.mark.parametrize("on_disk", [True, False])
def test_a_generation_only_ever_increases(tmp_path: Path, on_disk: bool) -> None:
    with MemberFiles(tmp_path if on_disk else None) as files:
        files.store_generation(10)
        for generation in (10, 9, 0, -1):
            with pytest.raises(LocalStateError, match=r"\bgreater\b"):
                files.store_generation(generation)
        with pytest.raises(LocalStateError, match=r"\bclock\b"):
            files.store_generation(INTEGER_MAX)
        files.store_generation(11)
        assert files.load().generation == 11


def test_a_directory_belongs_to_one_host_id(tmp_path: Path) -> None:
    with MemberFiles(tmp_path) as files:
        files.load_for_start(HOST_ID.upper())
        files.store_generation(1)
        assert files.load().host_id == HOST_ID
        with pytest.raises(LocalStateError, match=f"{HOST_ID}.*{OTHER_ID}"):
            files.load_for_start(OTHER_ID)
    assert load_identity(tmp_path) == HostIdentity(1, HOST_ID)


def test_bit_flips_and_truncation_are_detected(tmp_path: Path) -> None:
    path = write_member_files(tmp_path)
    data = path.read_bytes()
    flipped = (bytes([*data[:n], data[n] ^ 1 << n % 8, *data[n + 1 :]]) for n in range(len(data)))
    for damaged in (*flipped, *(data[:length] for length in range(0, len(data), 7))):
        path.write_bytes(damaged)
        with pytest.raises(LocalStateError, match=r"\bcorrupt\b"):
            load_identity(tmp_path)
    assert path.read_bytes() == damaged, "the corrupt file must not be modified"


def test_identity_of_a_newer_release_is_not_reported_as_corrupt(tmp_path: Path) -> None:
    """An operator who rolls back must not be advised to discard the node's identity."""
    _write_with_checksum(tmp_path / IDENTITY_FILE_NAME, b"gossiper-identity 2\nfuture content\n")
    with pytest.raises(LocalStateError, match=r"\bnewer\b") as caught:
        load_identity(tmp_path)
    assert "reset" not in str(caught.value)


@settings(max_examples=scale_for_soak(25), deadline=None)
@given(st.binary(max_size=2000))
def test_arbitrary_identity_file_is_rejected_with_a_reset_hint(
    tmp_path_factory: pytest.TempPathFactory, data: bytes
) -> None:
    directory = tmp_path_factory.mktemp("files")
    (directory / IDENTITY_FILE_NAME).write_bytes(data)
    with pytest.raises(LocalStateError, match=f"--data-dir {directory}") as caught:
        load_identity(directory)
    assert "\n" not in str(caught.value)


def test_reset_sets_the_identity_aside_and_keeps_the_peers(tmp_path: Path) -> None:
    path = write_member_files(tmp_path)
    path.write_bytes(b"damaged")
    backup_path = reset_identity(tmp_path)
    assert backup_path is not None
    assert backup_path.read_bytes() == b"damaged"
    assert reset_identity(tmp_path) is None
    with MemberFiles(tmp_path) as files:
        assert files.load().generation is None
        assert files.load_peers() == PEERS
        with pytest.raises(LocalStateError, match=r"\buse\b"):
            reset_identity(tmp_path)
    with pytest.raises(LocalStateError, match=r"\bdirectory\b"):
        reset_identity(tmp_path / "missing")


# -- locking -----------------------------------------------------------------------------------------------------------


def test_a_directory_has_one_owner_at_a_time(tmp_path: Path) -> None:
    with MemberFiles(tmp_path) as owner:
        owner.load()
        for method in (MemberFiles.load, MemberFiles.load_peers):
            with MemberFiles(tmp_path) as other, pytest.raises(LocalStateError, match=rf"\b{os.getpid()}\b"):
                method(other)
        owner.close()
        owner.close()
        assert load_identity(tmp_path).generation is None


def test_closed_files_reject_writes(tmp_path: Path) -> None:
    with MemberFiles(tmp_path) as files:
        files.load_for_start(HOST_ID)
        files.store_generation(5)
    assert files.load() == HostIdentity(5, HOST_ID)
    writes: list[Callable[[], None]] = [
        lambda: files.store_generation(6),
        lambda: files.store_peers(SENDER, PEERS),
    ]
    for method in writes:
        with pytest.raises(LocalStateError, match="stopped"):
            method()
    assert load_identity(tmp_path) == HostIdentity(5, HOST_ID)


def test_killed_process_releases_the_lock_even_if_a_forked_child_survives(tmp_path: Path) -> None:
    program = (
        "import os, pathlib, sys; from gossiper.member.protocol.persistence import MemberFiles\n"
        "files = MemberFiles(pathlib.Path(sys.argv[1])); files.store_generation(9)\n"
        "if not os.fork():\n    print('forked', flush=True)\n"
        "os.read(0, 1)"
    )
    command = [sys.executable, "-c", program, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"forked\n"
        with pytest.raises(LocalStateError, match=rf"\b{process.pid}\b"):
            load_identity(tmp_path)
        process.kill()
        process.wait(10)
        assert load_identity(tmp_path).generation == 9


def test_concurrent_writes_are_serialized(tmp_path: Path) -> None:
    with MemberFiles(tmp_path) as files, ThreadPoolExecutor(4) as pool:
        for future in [pool.submit(files.store_peers, SENDER, PEERS[: n % 4]) for n in range(40)]:
            future.result(30)
        assert files.load_peers() in [PEERS[:n] for n in range(4)]


# -- disk errors -------------------------------------------------------------------------------------------------------


def test_full_disk_leaves_the_files_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write_member_files(tmp_path)
    before = path.read_bytes()
    with MemberFiles(tmp_path) as files:
        files.load()
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", make_failing_call(errno.ENOSPC))
            with pytest.raises(LocalStateError, match=str(path)):
                files.store_generation(6)
        assert path.read_bytes() == before
        assert files.load().generation == 5
        assert sorted(p.name for p in tmp_path.iterdir()) == [IDENTITY_FILE_NAME, LOCK_NAME, PEERS_FILE_NAME]
        files.store_generation(6)
    assert load_identity(tmp_path).generation == 6


def test_file_is_synced_before_it_is_renamed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[str] = []
    replace = Path.replace

    def recording_fsync(descriptor: int) -> None:
        paths = (tmp_path, *tmp_path.iterdir())
        steps.extend(f"fsync {path.name}" for path in paths if os.path.samestat(path.stat(), os.fstat(descriptor)))

    def recording_replace(self: Path, target: Path) -> Path:
        steps.append(f"rename {self.name}")
        return replace(self, target)

    monkeypatch.delattr("fcntl.F_FULLFSYNC", raising=False)  # macOS would use it instead of fsync.
    monkeypatch.setattr(os, "fsync", recording_fsync)
    monkeypatch.setattr(Path, "replace", recording_replace)
    write_member_files(tmp_path)
    assert steps[:3] == [
        f"fsync {IDENTITY_FILE_NAME}.tmp",
        f"rename {IDENTITY_FILE_NAME}.tmp",
        f"fsync {tmp_path.name}",
    ]


@pytest.mark.parametrize("subdirectory", ["", "below"])
def test_unusable_directory_is_reported(tmp_path: Path, subdirectory: str) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(LocalStateError, match=r"\block\b"):
        load_identity(tmp_path / "file" / subdirectory)


# -- peers -------------------------------------------------------------------------------------------------------------


def test_saved_peers_are_loaded_and_a_corrupt_file_is_ignored(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    write_member_files(tmp_path)
    path = tmp_path / PEERS_FILE_NAME
    with MemberFiles(tmp_path) as files:
        assert files.load_peers() == PEERS
        data = path.read_bytes()
        assert not caplog.records
        for content in (b"", data[:-1], data.replace(b"10.0.0.9", b"10.0.0.7"), b"gossiper-peers 2\n"):
            path.write_bytes(content)
            assert files.load_peers() == ()
            assert f"{path} cannot be read (" in caplog.messages.pop()
            caplog.clear()
        path.unlink()
        assert files.load_peers() == ()


def test_peers_are_truncated_to_the_message_size_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    size_bytes = len(codec.encode(GossipDigestAck2(SENDER, PEERS)))
    monkeypatch.setattr("gossiper.member.protocol.persistence.MESSAGE_BYTES_MAX", size_bytes - 1)
    with MemberFiles(tmp_path) as files:
        files.store_peers(SENDER, PEERS)
        assert files.load_peers() == PEERS[:1]


def test_peers_of_a_very_large_cluster_can_be_loaded_again(tmp_path: Path) -> None:
    peers = tuple(replace(PEERS[0], endpoint=f"127.0.0.1:{port}") for port in range(10_000, 15_000))
    with MemberFiles(tmp_path) as files:
        files.store_peers(SENDER, peers)
        assert files.load_peers()[:100] == peers[:100]


def test_members_and_departed_members_are_saved_and_restored(tmp_path: Path) -> None:
    cluster = Cluster(3)
    cluster.run(10)
    local, member, leaver = cluster.engines
    cluster.dispatch(leaver, LeaveRequested())
    cluster.run(3)
    engine = cluster.engines[local]
    dead = SavedPeer(
        "10.9.9.9:7000", "host-dead", "dc1", "rack1", 1_600_000_000, round_seen_time(cluster.now.wall - 86_400)
    )
    engine.state.saved_peers.add([dead], cluster.now.wall)
    saved_states = collect_peer_states(engine, cluster.now.wall)
    assert not any(state.verdict for state in saved_states), "verdicts must not be saved"
    with MemberFiles(tmp_path) as files:
        files.store_peers(SENDER, saved_states)
        assert files.load_peers() == saved_states, "the states must survive encoding"
    cluster.run(5)
    assert collect_peer_states(engine, cluster.now.wall) == saved_states, "heartbeats must not change the saved states"
    peers = {peer.endpoint: peer for peer in decode_saved_peers(saved_states)}
    assert peers.keys() == {member, dead.endpoint}
    assert peers[dead.endpoint] == dead
    assert peers[member].host_id == f"host-{member}"
    restarted_engine = Cluster(1).engines[local]
    restarted_engine.state.restore_gone_members(select_gone_states(saved_states))
    restored_member = restarted_engine.state.table.get(leaver)
    assert restored_member is not None
    assert restored_member.status == "LEFT"


def test_directory_is_not_released_to_a_successor_during_a_write(tmp_path: Path) -> None:
    """The successor would otherwise use the generation that is being stored."""
    files, generations = MemberFiles(tmp_path), []
    files.store_generation(1)

    def take_over() -> None:
        files.close()
        with MemberFiles(tmp_path) as successor:
            generations.append(successor.load().generation)

    with interleave(os, "fsync", take_over):
        files.store_generation(2)
    assert generations == [2]
