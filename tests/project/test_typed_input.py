"""Files and values as people save or type them give the result of clean ones, or a message that names the cause."""

import os
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
from commands import run_nodetool

from antientropy import ApplicationStore, RepairService, SharedMap
from antientropy import ConfigError as RepairConfigError
from gossiper import AsyncGossiper, ConfigError, GossipConfig, Gossiper
from gossiper.cli.main import main
from gossiper.seeds import Seeds
from gossiper_tools.kvstore import KvStoreError
from gossiper_tools.kvstore.backup import write_backup
from gossiper_tools.kvstore.config import load_config
from peerkit.settings import SettingsError, is_in_isolated_test
from peerkit.user_directory import StateHomeError, open_user_directory

MISTAKES = {"shop\r": "control", "\ufeffshop": "control", "shop ": "blank", '"shop"': "quotes", "'shop'": "quotes"}
MISTAKES |= {"shop # staging": "comment", "shop  #staging": "comment"}


@pytest.mark.parametrize(("text", "word"), MISTAKES.items())
@pytest.mark.parametrize("name", ["CLUSTER_NAME", "DATACENTER", "RACK", "DATA_DIR", "SECRET_FILE", "TLS"])
def test_variable_with_a_part_of_its_file_is_rejected(
    name: str, text: str, word: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GOSSIPER_CLUSTER_NAME", "shop")
    monkeypatch.setenv(f"GOSSIPER_{name}", text)
    with pytest.raises(ConfigError, match=f"GOSSIPER_{name}: .*({word}|printable)"):
        Gossiper("shop")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("CLUSTER_NAME", "shop #2"),
        ("RACK", "# none"),
        ("METADATA", "role=web #x"),
        ("SEEDS", "file:seeds # all"),
        ("SECRET", "hidden # old"),
    ],
)
def test_comment_in_any_variable_is_rejected(name: str, text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(f"GOSSIPER_{name}", text)
    with pytest.raises(ConfigError, match=f"GOSSIPER_{name}: .*comment") as caught:
        Gossiper("shop")
    assert "hidden" not in str(caught.value)


def test_number_sign_that_starts_no_comment_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIPER_METADATA", "color=#fff")
    monkeypatch.setenv("GOSSIPER_DATACENTER", "dc#1")
    config = Gossiper("shop", rack="rack #2").config
    assert (dict(config.metadata), config.datacenter, config.rack) == ({"color": "#fff"}, "dc#1", "rack #2")


def test_comment_neither_moves_the_state_nor_ends_isolation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", f"{tmp_path}/state # on the volume")
    with pytest.raises(StateHomeError, match="comment"):
        open_user_directory()
    monkeypatch.setenv("GOSSIPER_ISOLATED", "1 # for CI")
    assert is_in_isolated_test()


@pytest.mark.parametrize(("text", "word"), MISTAKES.items())
def test_argument_with_a_part_of_its_file_is_rejected(text: str, word: str) -> None:
    with pytest.raises(ValueError, match=word):
        SharedMap(Gossiper(GossipConfig.local()), "flags", path=text)
    with pytest.raises(RepairConfigError, match=word):
        RepairService(
            {"kv": ApplicationStore(list, len)}, placement=lambda _: [], listen="127.0.0.1:1", cluster_name=text
        )


@pytest.mark.parametrize(("content", "word"), [(b'"~no-such-user/rows"', "write ~/"), (b'"M\xfcller"', "UTF-8")])
def test_path_in_a_settings_file_that_cannot_be_meant_is_rejected(tmp_path: Path, content: bytes, word: str) -> None:
    (path := tmp_path / "node.toml").write_bytes(b"data_dir = " + content)
    with pytest.raises(SettingsError, match=f"node.toml: .*{word}"):
        load_config(path, {})


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
async def test_comment_does_not_depend_on_the_encoding(tmp_path: Path, encoding: str) -> None:
    (path := tmp_path / "file").write_bytes("# Müller\r\n127.0.0.2:7000\r\n".encode(encoding))
    assert (await Seeds([f"file:{path}"], rng=Random(0)).reload()).seeds == ("127.0.0.2:7000",)
    path.write_bytes('# Müller\r\ndata_dir = "rows"\r\n'.encode(encoding))
    assert load_config(path, {}).data_dir == tmp_path / "rows"


@pytest.mark.parametrize(
    ("seeds", "word"),
    [(f"127.0.0.2:7000{separator}127.0.0.3:7000", "separator") for separator in (" ", ",", ";", "\n")]
    + [("grpc://127.0.0.2:7000", "scheme"), ("dns:a:1 dns:b:1", "separator"), ("::1:7000", "brackets")],
)
def test_mistake_in_a_seed_is_named(seeds: str, word: str) -> None:
    with pytest.raises(ConfigError, match=word):
        GossipConfig.local(seeds=(seeds,))


@pytest.mark.parametrize(("encoding", "line_end"), [("utf-16", "\r\n"), ("ascii", "\r")])
def test_certificate_that_openssl_cannot_read_is_named(tmp_path: Path, encoding: str, line_end: str) -> None:
    authority, path = f"--authority={tmp_path}", tmp_path / "127.0.0.1" / "tls.crt"
    assert main(["tls", "init", "shop", authority]) == main(["tls", "node", "127.0.0.1", authority]) == 0
    path.write_text(path.read_text(), encoding, newline=line_end)
    with pytest.raises(ConfigError, match=r"tls\.crt.*ASCII"):
        AsyncGossiper("shop", tls=path.parent)


async def test_certificates_with_a_byte_order_mark_work(tmp_path: Path) -> None:
    authority, tls = f"--authority={tmp_path}", tmp_path / "127.0.0.1"
    assert main(["tls", "init", "shop", authority]) == main(["tls", "node", "127.0.0.1", authority]) == 0
    for file in tls.iterdir():
        file.write_text(file.read_text(), "utf-8-sig", newline="\r\n")
    settings: dict[str, Any] = {"listen": "127.0.0.1:0", "tls": tls, "interval_seconds": 0.1}
    async with (
        AsyncGossiper("shop", **settings) as first,
        AsyncGossiper("shop", seeds=[first.endpoint], **settings) as second,
    ):
        await second.wait_joined()
        assert second.member(first.endpoint) is not None


async def test_argument_that_is_not_utf8_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    async with AsyncGossiper(GossipConfig.local()) as member:
        result = await run_nodetool(capsys, "-h", member.endpoint, "why", os.fsdecode(b"m\xfcller"))
    result.assert_error(2, "not valid UTF-8")


@pytest.mark.parametrize(("name", "word"), [("monday.gz\r", "control character"), ('"monday.gz"', "quotes")])
def test_backup_to_a_mistyped_path_is_rejected(name: str, word: str) -> None:
    with pytest.raises(KvStoreError, match=word):
        write_backup(Mock(), Path(name), Mock())
