"""Tests of loading and validating a node's settings from a file and from the command line."""

from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest

from antientropy.sharding import limits
from gossiper_tools.kvstore.cli import serve
from gossiper_tools.kvstore.config import KvStoreConfig, load_config
from gossiper_tools.nodetool import topology
from peerkit.settings import SettingsError


def collect_errors(path: Path | None, options: dict[str, object]) -> list[str]:
    with pytest.raises(SettingsError) as exc_info:
        load_config(path, options)
    return exc_info.value.problems


def test_options_override_the_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        'data_dir = "data"\ncluster_name = "orders"\nseeds = ["10.0.0.1:7000"]\n[gossip]\nmin_members = 9\n'
    )
    config = load_config(file, {"cluster_name": "other"})
    assert (config.cluster_name, config.data_dir) == ("other", tmp_path / "data")
    gossip = config.gossip_config()
    assert (gossip.listen, gossip.seeds, gossip.min_members) == ("127.0.0.1:7000", ("10.0.0.1:7000",), 9)
    assert gossip.data_dir == tmp_path / "data" / "gossip"
    assert config.replication_factor is None, "a node should adopt the factor of its cluster"


def test_metadata_of_the_gossip_table_is_published(tmp_path: Path) -> None:
    config = KvStoreConfig(data_dir=tmp_path, gossip={"metadata": {"role": "demo"}})
    assert config.gossip_config().metadata == {"role": "demo"}


@pytest.mark.parametrize(
    ("key", "value", "advice"),
    [("tls", "certs", "top-level"), ("listen", "127.0.0.1:1", "listen")],
)
def test_gossip_setting_that_would_be_overridden_is_rejected(key: str, value: object, advice: str) -> None:
    (error,) = collect_errors(None, {"data_dir": "data", "gossip": {key: value}})
    assert key in error
    assert advice in error


def test_all_errors_are_reported_together(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        'data_dir = "data"\nlisten = "nowhere"\nlisten_clients = "0.0.0.0:9042"\nlisten_web = "a:99999"\n'
        'replication_factor = 0\nrepair_period_seconds = "soon"\nmap_bytes_max = 10\nclustr_name = 8\n'
        'interval_seconds = 0.0001\nrepair_window = "22-6"\nscrub_period_seconds = 1\n[gossip]\nmin_membrs = "x"\n'
    )
    errors = collect_errors(file, {"seeds": ["x"], "request_timeout_seconds": -1.0})
    for expected in (
        f"{file}: clustr_name: ",
        f"{file}: repair_period_seconds: ",
        f"{file}: listen: ",
        f"{file}: listen_web: ",
        f"{file}: replication_factor: ",
        "command line: request_timeout_seconds: ",
        f"{file}: map_bytes_max: ",
        f"{file}: interval_seconds: ",
        "command line: seeds: ",
        f"{file}: repair_window: ",
        f"{file}: scrub_period_seconds: ",
        f"{file}: gossip: min_membrs: ",
    ):
        assert any(error.startswith(expected) for error in errors), (expected, errors)
    assert len(errors) == 12


def test_listeners_cannot_share_a_port(tmp_path: Path) -> None:
    (error,) = collect_errors(None, {"listen_clients": "127.0.0.1:7000", "data_dir": tmp_path})
    assert error.startswith("command line: listen_clients: ")
    assert "listen" in error
    ephemeral_ports = dict.fromkeys(("listen", "listen_clients"), "127.0.0.1:0")
    assert load_config(None, {**ephemeral_ports, "data_dir": tmp_path}).listen_clients == "127.0.0.1:0"


def test_repair_settings_are_passed_to_the_service_and_the_scheduler(tmp_path: Path) -> None:
    config = load_config(None, {"data_dir": tmp_path, "repair_bytes_per_second": 1e6})
    repair, schedule = config.repair_config(), config.scheduler_settings()
    assert repair.bytes_per_second == 1e6
    assert (schedule.enabled, schedule.period_seconds) == (True, 3600)
    night_settings = {"data_dir": tmp_path, "repair_window": "22:00-06:00"}
    (error,) = collect_errors(None, night_settings)
    assert all(keyword in error for keyword in ("repair_period_seconds", "86400", "3600"))
    assert load_config(None, {**night_settings, "repair_period_seconds": 86_400.0}).scheduler_settings().windows == (
        "22:00-06:00",
    )
    assert not load_config(None, {**night_settings, "repair_period_seconds": 0.0}).scheduler_settings().enabled


def test_every_setting_is_an_option_of_serve() -> None:
    options = {parameter.name for parameter in serve.params}
    assert {field.name for field in fields(KvStoreConfig)} - options == {"gossip", "secret"}


@pytest.mark.parametrize("setting", [{"replication_factor": 2.5}, {"replication_factor": 0}, {"data_dir": None}])
def test_program_that_embeds_a_node_gets_one_clear_error_for_a_bad_setting(setting: dict[str, Any]) -> None:
    settings: dict[str, Any] = {"data_dir": Path("data"), **setting}
    with pytest.raises(SettingsError, match=next(iter(setting))):
        KvStoreConfig(**settings)


def test_data_directory_may_be_a_string() -> None:
    data_dir: Any = "data"
    assert KvStoreConfig(data_dir=data_dir).gossip_config().data_dir == Path("data", "gossip")


def test_nodetool_accepts_the_same_replication_factors() -> None:
    assert topology.REPLICATION_FACTOR_MAX == limits.REPLICATION_FACTOR_MAX
