"""Without a secret, a cluster is private to its user, and cannot listen beyond loopback."""

import json
import os
import pwd
import stat
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

import pytest
from namespaces import require_isolation

from gossiper import AsyncGossiper, ConfigError, GossipConfig, Gossiper, GossipError, JoinError
from gossiper_tools.kvstore.devcluster.children import ChildError
from peerkit.tls.errors import TlsError
from peerkit.tls.secret import generate_secret, open_user_file, read_user_file
from peerkit.user_directory import open_user_directory

if TYPE_CHECKING:
    from tests.conftest import NodeFactory

WAIT_SECONDS: Final = 60
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as other users")


@pytest.fixture
def user_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Simulate a new machine, and provide the path at which the user's credentials will be created."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return tmp_path / "state" / "gossiper" / "credentials.pem"


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Give the account a home directory that does not exist yet, and ``tmp_path`` as its temporary directory."""
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setattr(pwd, "getpwuid", lambda _uid: SimpleNamespace(pw_dir=str(tmp_path / "home")))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path / "home"


def load_authority(**settings: Any) -> bytes:
    tls = GossipConfig(cluster_name="shop", listen="127.0.0.1:0", **settings).credentials()
    assert tls is not None
    return tls.material.ca_bundle


def spawn(stack: ExitStack, script: str, *arguments: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-u", "-c", script, *arguments]
    process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    stack.callback(process.kill)
    return process


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def write_line(process: subprocess.Popen[str], line: str = "") -> None:
    print(line, file=process.stdin, flush=True)


# -- two users --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_same_name_with_another_users_secret_is_another_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, eventually: Callable[..., None]
) -> None:
    """Both users have the same id here, so their port ranges collide."""
    name = uuid.uuid4().hex[:8]
    with ExitStack() as stack:
        members = []
        for user in ("ann", "bob", "ann", "bob"):
            monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / user))
            members.append(stack.enter_context(Gossiper(name, metadata={"user": user}, interval_seconds=0.05)))
        eventually(lambda: all(len(member.members()) >= 2 for member in members))
        users = ["".join(str(view.get("user")) for view in member.members()) for member in members]
        assert users == ["annann", "bobbob", "annann", "bobbob"]
        stranger = stack.enter_context(Gossiper(name, listen="127.0.0.1:0", seeds=[members[0].endpoint]))
        with pytest.raises(JoinError, match="secret"):
            stranger.wait_joined()


USER_SCRIPT: Final = """
import contextlib, json, os, sys
from gossiper import Gossiper, JoinError
from peerkit.tls.secret import generate_secret

# The other user may be unable to read the installation, so root loads every module first, with unrelated secrets.
with Gossiper("warm-up", listen="127.0.0.1:0", secret=generate_secret()) as g, contextlib.suppress(JoinError):
    with Gossiper("warm-up", listen="127.0.0.1:0", seeds=[g.endpoint], secret=generate_secret()) as stranger:
        stranger.wait_joined()
name, uid = sys.argv[1], int(sys.argv[2])
os.setgroups([]), os.setgid(uid), os.setuid(uid)

def can_join(**settings):
    try:
        with Gossiper(name, listen="127.0.0.1:0", join_timeout_seconds=2, **settings) as member:
            member.wait_joined()
            return True
    except JoinError:
        return False

with Gossiper(name, metadata={"uid": str(uid)}, interval_seconds=0.1) as g:
    print(json.dumps({"endpoint": g.endpoint, "host_id": g.host_id, "ports": g.config.listen, "uid": uid}))
    other = json.loads(input())
    seeds = [other["endpoint"]]
    print(json.dumps({
        "joins own": can_join(seeds=[g.endpoint]),
        "joins": can_join(seeds=seeds),
        "joins in plaintext": can_join(seeds=seeds, plaintext=True),
        "impersonates": can_join(seeds=seeds, host_id=other["host_id"]),
        "reads file": os.access(f"{os.environ['TMPDIR']}/gossiper-{other['uid']}/credentials.pem", os.R_OK),
    }))
    input()
    print(json.dumps([view.get("uid") for view in g.members() if view.get("uid")]))
"""


@pytest.fixture
def shared_directory(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Provide a temporary directory for child processes, in which every user can write."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        Path(directory).chmod(0o1777)
        monkeypatch.setenv("TMPDIR", directory)
        monkeypatch.delenv("XDG_STATE_HOME")
        yield Path(directory)


@pytest.mark.slow
@needs_root
@pytest.mark.parametrize(("uids", "ranges"), [((54_001, 54_002), 2), ((54_001, 54_129), 1)], ids=["apart", "colliding"])
def test_two_users_cannot_read_join_or_impersonate_each_other(
    uids: tuple[int, int], ranges: int, shared_directory: Path
) -> None:
    """The users have no account and no home, and inherit root's ``HOME``."""
    name = uuid.uuid4().hex[:8]
    with ExitStack() as stack:
        processes = [spawn(stack, USER_SCRIPT, name, str(uid)) for uid in uids]
        introductions = [read_line(process) for process in processes]
        assert len({json.loads(line)["ports"] for line in introductions}) == ranges
        for process, line in zip(processes, reversed(introductions), strict=True):
            write_line(process, line)
        for process in processes:
            assert [action for action, works in json.loads(read_line(process)).items() if works] == ["joins own"]
        for process, uid in zip(processes, uids, strict=True):
            write_line(process)
            assert json.loads(read_line(process)) == [str(uid)]
            assert (shared_directory / f"gossiper-{uid}" / "credentials.pem").stat().st_uid == uid


def test_users_who_share_a_secret_share_the_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    secret = generate_secret()
    ports = Gossiper("shop", secret=secret).config.listen
    monkeypatch.setattr(os, "geteuid", lambda uid=os.geteuid(): uid + 1)  # noqa: B008
    assert Gossiper("shop", secret=secret).config.listen == ports
    monkeypatch.setenv("GOSSIPER_SECRET", secret)
    assert Gossiper("shop").config.listen == ports


# -- the user's file --------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_sixteen_simultaneous_first_starts_agree(user_file: Path) -> None:
    script = """
import multiprocessing
from gossiper import GossipConfig

context = multiprocessing.get_context("fork")
barrier, results = context.Barrier(16, timeout=40), context.Queue()

def work():
    barrier.wait()
    results.put(GossipConfig(cluster_name="shop", listen="127.0.0.1:0").credentials().material.ca_bundle)

import peerkit.tls.credentials, cryptography.x509  # in advance, so that the workers reach the file together
for _ in range(16):
    context.Process(target=work).start()
(authority,) = {results.get(timeout=40) for _ in range(16)}
print(authority.decode(), end="")
"""
    assert subprocess.check_output([sys.executable, "-c", script], timeout=WAIT_SECONDS) == load_authority()
    assert list(user_file.parent.iterdir()) == [user_file]


@pytest.mark.slow
def test_start_with_an_existing_file_does_not_import_cryptography(user_file: Path) -> None:
    script = """
import sys
from gossiper import Gossiper
with Gossiper("shop", listen="127.0.0.1:0") as seed, Gossiper("shop", listen="127.0.0.1:0", seeds=[seed.endpoint]):
    print("cryptography" in sys.modules)
"""
    outputs = [subprocess.check_output([sys.executable, "-c", script], timeout=WAIT_SECONDS) for _ in range(2)]
    assert outputs == [b"True\n", b"False\n"]


def test_file_is_private_whatever_the_umask(home: Path) -> None:
    previous_umask = os.umask(0)
    try:
        load_authority()
    finally:
        os.umask(previous_umask)
    path = home / ".local" / "state" / "gossiper" / "credentials.pem"
    assert [stat.S_IMODE(part.stat().st_mode) for part in (path.parent, path)] == [0o700, 0o600]


def test_secret_needs_no_file(user_file: Path) -> None:
    load_authority(secret=generate_secret())
    assert not user_file.parent.exists()


def test_account_without_a_writable_home_uses_the_temporary_directory(home: Path) -> None:
    home.touch()  # Even root cannot create a directory in a file.
    assert load_authority() == load_authority()
    assert (home.parent / f"gossiper-{os.geteuid()}" / "credentials.pem").exists()


def test_account_that_can_write_nowhere_gets_advice(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home.touch()
    monkeypatch.setattr(tempfile, "tempdir", str(home))
    with pytest.raises(ConfigError, match="GOSSIPER_SECRET"):
        load_authority()


@pytest.mark.parametrize("part", ["directory", "file"])
@pytest.mark.parametrize("fault", ["open", "link", pytest.param("foreign", marks=[pytest.mark.slow, needs_root])])
def test_credentials_that_others_could_read_or_plant_are_rejected(user_file: Path, part: str, fault: str) -> None:
    load_authority()
    path = user_file if part == "file" else user_file.parent
    if fault == "open":
        path.chmod(0o750)
    elif fault == "link":
        path.symlink_to(path.rename(path.with_name("moved")))
    else:
        os.chown(path, 54_001, -1)
    with pytest.raises(ConfigError) as error:
        load_authority()
    assert f"{path} " in str(error.value)


def test_credentials_that_are_exchanged_after_the_check_are_rejected(user_file: Path) -> None:
    content = open_user_file().read_bytes()
    user_file.parent.rename(user_file.parent.with_name("moved"))
    user_file.parent.mkdir()
    user_file.write_bytes(content)
    user_file.chmod(0o644)
    with pytest.raises(TlsError, match="other users"):
        read_user_file(user_file)


def test_planted_temporary_directory_is_rejected_for_job_records_too(home: Path) -> None:
    home.touch()
    (home.parent / f"gossiper-{os.geteuid()}").symlink_to(home.parent)
    with pytest.raises(PermissionError, match="link"):
        open_user_directory()


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda content: b"", id="empty"),
        pytest.param(lambda content: content[:-100], id="truncated"),
        pytest.param(lambda content: content[:40] + b"\xff" * 20 + content[60:], id="key"),
        pytest.param(lambda content: content[:-200] + b"!" * 20 + content[-180:], id="authority"),
    ],
)
def test_damaged_file_is_reported_and_not_replaced(user_file: Path, damage: Callable[[bytes], bytes]) -> None:
    """A new file would separate this process from those that are running."""
    load_authority()
    content = damage(user_file.read_bytes())
    user_file.write_bytes(content)
    with pytest.raises(ConfigError, match="damaged") as error:
        load_authority()
    assert str(user_file) in str(error.value)
    assert user_file.read_bytes() == content


# -- beyond loopback --------------------------------------------------------------------------------------------------


def assert_names_both_choices(message: str) -> None:
    assert "GOSSIPER_SECRET" in message
    assert "`plaintext`" in message


@pytest.mark.parametrize(
    "addresses", [{"listen": "192.0.2.1:7000"}, {"listen": "127.0.0.1:0", "advertise": "192.0.2.1:7000"}]
)
def test_member_beyond_loopback_needs_a_choice(addresses: dict[str, Any]) -> None:
    """No machine has this address and there are no seeds, so even a broken check exposes and sends nothing."""
    with pytest.raises(GossipError) as error, Gossiper("shop", **addresses):
        pass
    assert_names_both_choices(str(error.value))


@pytest.fixture(params=["none", "secret", "plaintext"])
def choice(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param == "secret":
        monkeypatch.setenv("GOSSIPER_SECRET", generate_secret())
    elif request.param == "plaintext":
        monkeypatch.setenv("GOSSIPER_PLAINTEXT", "true")
    return str(request.param)


@pytest.mark.slow
def test_kvstore_listeners_beyond_loopback_need_a_choice(choice: str, node_factory: NodeFactory) -> None:
    listeners: list[dict[str, Any]] = [
        {"listen": "0.0.0.0:7001", "advertise": "127.0.0.1:7001"},
        {"advertise": "192.0.2.1:7001"},
        {"listen_clients": "0.0.0.0:7002"},
    ]
    if choice != "none":
        listeners = [{name: value for settings in listeners for name, value in settings.items()}]
    for settings in listeners:
        node = node_factory(start=False, **settings)
        node.prefix = require_isolation()
        if choice != "none":
            node.start()
            continue
        with pytest.raises(ChildError):
            node.start()
        assert_names_both_choices(node.log)
        assert "Traceback" not in node.log


@pytest.mark.slow
def test_gossiper_run_beyond_loopback_needs_a_choice(choice: str) -> None:
    options = ["--cluster-name", "shop", "--listen", "0.0.0.0:7000", "--advertise", "127.0.0.1:7000"]
    command = [*require_isolation(), sys.executable, "-m", "gossiper", "run", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        first_event = read_line(process)
        process.kill()
        errors = process.communicate()[1]
    assert ("started" in first_event) == (choice != "none"), errors
    if choice == "none":
        assert_names_both_choices(errors)


@pytest.mark.slow
def test_standalone_repair_beyond_loopback_needs_a_choice(choice: str) -> None:
    script = """
import asyncio
from antientropy import FixedMembership, MemoryRowStore, RepairConfig, RepairService, listen, new_server

async def bind():
    tls = RepairConfig().credentials()
    await listen(new_server(calls_max=10, tls=tls), "0.0.0.0:7000", tls)

async def advertise():
    async with RepairService({"orders": MemoryRowStore()}, FixedMembership("192.0.2.1:7000", [])):
        pass

async def main():
    for error in await asyncio.gather(bind(), advertise(), return_exceptions=True):
        print(error)

asyncio.run(main())
"""
    command = [*require_isolation(), sys.executable, "-c", script]
    bind_error, advertise_error = subprocess.check_output(command, text=True, timeout=WAIT_SECONDS).splitlines()
    for error in (bind_error, advertise_error):
        if choice == "none":
            assert_names_both_choices(error)
        else:
            assert error == "None"


async def test_node_that_was_created_by_another_user_does_not_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """A server that preloads the application creates the node as root, and starts it after dropping its privileges."""
    node, user_id = AsyncGossiper("preloaded"), os.geteuid()
    monkeypatch.setattr(os, "geteuid", lambda: user_id + 1)
    with pytest.raises(GossipError, match="GOSSIPER_SECRET"):
        await node.start()
