"""Data files are private whatever the umask, and a directory that ``XDG_STATE_HOME`` names is used or is an error."""

import os
import stat
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import pytest

from antientropy import LmdbRowStore, SharedMap
from gossiper import Gossiper, GossipError
from gossiper_tools.kvstore.devcluster.children import reserve_port
from peerkit.files import replace_file
from peerkit.tls.secret import generate_secret

if TYPE_CHECKING:
    from tests.conftest import ClusterFactory

USER_ID: Final = 54_001
SECRET: Final = generate_secret()


@pytest.fixture(autouse=True)
def permissive_umask() -> Iterator[None]:
    umask = os.umask(0)
    yield
    os.umask(umask)


def create_member(**settings: Any) -> Gossiper:
    """Return a member with a fixed port, because one on port 0 saves no job records."""
    with reserve_port() as reserved_port:
        listen = f"127.0.0.1:{reserved_port}"
    return Gossiper("shop", listen=listen, interval_seconds=0.05, **settings)


def run_job(member: Gossiper, eventually: Callable[..., None]) -> None:
    runs: list[object] = []
    member.run_periodically("job", runs.append, interval_seconds=1)
    eventually(lambda: runs)


def assert_private(root: Path, *expected_patterns: str) -> None:
    modes = {str(path.relative_to(root)): path.stat().st_mode for path in root.rglob("*")}
    assert {name: stat.filemode(mode) for name, mode in modes.items() if mode & 0o077} == {}
    for pattern in expected_patterns:
        assert list(root.rglob(pattern)), (pattern, list(modes))


@pytest.mark.slow
def test_everything_that_members_write_is_private(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, eventually: Callable[..., None]
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "user" / "state"))
    with create_member() as seed:
        member = create_member(data_dir=tmp_path / "member" / "data", seeds=(seed.endpoint,))
        flags = SharedMap(member, "flags", path=tmp_path / "shared" / "maps")
        with member:
            run_job(member, eventually)
            flags["key"] = 1
            eventually(lambda: list(tmp_path.rglob("shop.jobs")))
    assert_private(tmp_path, "*.pem", "*.identity", "*.peers", "gossip.jobs", "*.lock", "*.sqlite3")


def open_files_to_others(root: Path) -> None:
    for path in root.rglob("*"):
        if path.is_file():
            path.chmod(0o666)


@pytest.mark.parametrize("has_modes", [True, False])
def test_restored_files_become_private(has_modes: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def write(key: str) -> set[str]:
        with LmdbRowStore(tmp_path / "rows") as store:
            store.put(key.encode(), b"4111", version_min=1)
        flags = SharedMap(member := create_member(data_dir=tmp_path / "member"), "flags", path=tmp_path / "maps")
        with member:
            flags[key] = "confidential"
            return set(flags)

    def reject(*_: object, **__: object) -> None:
        raise PermissionError

    write("first")
    (tmp_path / "member" / "gossip.jobs").write_text("{}")
    open_files_to_others(tmp_path)
    if not has_modes:
        monkeypatch.setattr(os, "chmod", reject)
    assert write("second") == {"first", "second"}
    if has_modes:
        assert_private(tmp_path, "data.mdb", "*.sqlite3", "gossip.jobs")


@pytest.mark.slow
def test_restored_data_directory_of_a_store_becomes_private(tmp_path: Path, cluster_factory: ClusterFactory) -> None:
    (node,) = cluster_factory(1)
    assert node.stop() == 0
    open_files_to_others(tmp_path)
    node.start()
    assert node.stop() == 0
    assert_private(tmp_path, "data.mdb", "*.jsonl")


@pytest.mark.parametrize(("content", "mode"), [("", 0o600), ("OTHER=setting\n", 0o666)])
def test_new_file_of_a_secret_is_private(content: str, mode: int, tmp_path: Path) -> None:
    (path := tmp_path / "secret").write_text(content)
    with path.open("a") as file:
        subprocess.run([sys.executable, "-m", "gossiper", "secret"], stdout=file, check=True, timeout=60)
    assert (stat.S_IMODE(path.stat().st_mode), len(path.read_text()) > len(content)) == (mode, True)


@pytest.mark.slow
def test_everything_that_a_store_writes_is_private(tmp_path: Path, cluster_factory: ClusterFactory) -> None:
    nodes = cluster_factory(2)
    with nodes[0].client() as client:
        client.put(b"key", b"value")
    port = nodes[0].ready["peers"].rpartition(":")[2]
    subprocess.run([sys.executable, "-m", "gossiper_tools.nodetool", "-p", port, "repair"], check=True, timeout=60)
    assert [node.stop() for node in nodes] == [0, 0]
    assert_private(tmp_path, "data.mdb", "lock.mdb", "*.jsonl", "log")


@pytest.mark.parametrize("plant", [Path.symlink_to, Path.hardlink_to])
def test_existing_temporary_file_is_not_reused(tmp_path: Path, plant: Callable[[Path, Path], None]) -> None:
    other = tmp_path / "other"
    other.write_bytes(b"unchanged")
    plant(tmp_path / "file.tmp", other)
    replace_file(tmp_path / "file", b"new")
    assert other.read_bytes() == b"unchanged"
    assert stat.filemode((tmp_path / "file").lstat().st_mode) == "-rw-------"


@pytest.mark.parametrize("settings", [{}, {"secret": SECRET}], ids=["automatic secret", "secret"])
@pytest.mark.parametrize("state_home", ["/dev/null/state", "~/state"])
def test_unusable_state_home_fails_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, state_home: str, settings: dict[str, Any]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", state_home)
    with pytest.raises(GossipError, match="XDG_STATE_HOME") as error, create_member(**settings):
        pass
    assert state_home in str(error.value)
    assert "GOSSIPER_SECRET" not in str(error.value), "that advice would only lead to the next error"


@pytest.fixture
def volume(monkeypatch: pytest.MonkeyPatch, eventually: Callable[..., None]) -> Iterator[Path]:
    """Provide an ``XDG_STATE_HOME`` that belongs to root, and that other users can reach."""
    if os.geteuid() != 0:
        pytest.skip("only root can act as other users")
    with create_member(secret=SECRET) as member:  # The other user may be unable to import modules.
        run_job(member, eventually)
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        monkeypatch.setenv("XDG_STATE_HOME", directory)
        yield Path(directory)


@contextmanager
def use_volume(volume: Path, mode: str = "g+rwX") -> Iterator[None]:
    """Open all files to the group, as Kubernetes does at each mount, and act as another user of that group."""
    subprocess.run(["chmod", "-R", mode, volume], check=True)
    os.seteuid(USER_ID)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.mark.slow
def test_volume_of_another_owner_keeps_working_after_each_mount(volume: Path, eventually: Callable[..., None]) -> None:
    records = set()
    for number in range(2):
        member = create_member(secret=SECRET)
        flags = SharedMap(member, "flags", path=volume / "maps")
        with use_volume(volume), member:
            run_job(member, eventually)
            flags[str(number)] = True
            assert len(flags) == number + 1
        records.add((volume / "gossiper" / "shop.jobs").read_bytes())
    assert len(records) == 2


@pytest.mark.slow
def test_automatic_secret_is_rejected_once_a_mount_has_exposed_it(volume: Path) -> None:
    with use_volume(volume), create_member():
        assert_private(volume, "credentials.pem")
    with use_volume(volume), pytest.raises(GossipError, match="GOSSIPER_SECRET"), create_member():
        pass


@pytest.mark.slow
@pytest.mark.parametrize("existing", [".", "gossiper"])
def test_read_only_volume_fails_the_start(volume: Path, existing: str) -> None:
    (volume / existing).mkdir(exist_ok=True)
    with use_volume(volume, "755"), pytest.raises(GossipError, match="XDG_STATE_HOME"), create_member(secret=SECRET):
        pass
