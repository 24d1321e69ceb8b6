"""The settings of a node: every fault at once, from the file and from the command line."""

from __future__ import annotations

from dataclasses import fields
from pathlib import Path

import pytest

from gossiper_tools.kvstore.cli import serve
from gossiper_tools.kvstore.config import KvStoreConfig, load_config
from peerkit.settings import SettingsError


def faults_of(path: Path | None, options: dict[str, object]) -> list[str]:
    with pytest.raises(SettingsError) as caught:
        load_config(path, options)
    return caught.value.faults


def test_options_win_over_the_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('data_dir = "data"\ncluster_name = "orders"\nseeds = ["10.0.0.1:7000"]\n[gossip]\npartners = 9\n')
    config = load_config(file, {"cluster_name": "other"})
    assert (config.cluster_name, config.data_dir) == ("other", tmp_path / "data")
    gossip = config.gossip_config(states={"SCHEMA": "1"})
    assert (gossip.listen, gossip.seeds, gossip.partners) == ("127.0.0.1:7000", ("10.0.0.1:7000",), 9)
    assert gossip.data_dir == tmp_path / "data" / "gossip"
    assert gossip.states == (("SCHEMA", "1"),)


def test_all_faults_are_told_at_once(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        'data_dir = "data"\nlisten_peers = "nowhere"\nlisten_clients = "0.0.0.0:9042"\nlisten_admin = "a:99999"\n'
        'replication_factor = 0\nread_timeout_seconds = "soon"\nmap_bytes_max = 10\nphi_treshold = 8\n'
        'interval_seconds = 0.0001\nrepair_window = "22-6"\nscrub_period_seconds = 1\n[gossip]\nconvicton = "x"\n'
    )
    faults = faults_of(file, {"seeds": ["x"], "write_timeout_seconds": -1.0})
    for expected in (
        f"{file}: phi_treshold: unknown key; did you mean phi_threshold?",
        f"{file}: read_timeout_seconds: must be a number, is 'soon'",
        f"{file}: listen_peers: 'nowhere' is not host:port",
        f"{file}: advertise_clients: needed because listen_clients (0.0.0.0:9042) names no address",
        f"{file}: listen_admin: 'a:99999': port 99999 is greater than 65535",
        f"{file}: replication_factor: must be 1 to 99, is 0",
        "command line: write_timeout_seconds: must be 0.001 to 3600, is -1.0",
        f"{file}: map_bytes_max: must be 1048576 to",
        f"{file}: interval_seconds: must be 0.01 to 3600.0, is 0.0001",
        "command line: seeds: 'x' is not host:port",
        f"{file}: repair_window: ",
        f"{file}: scrub_period_seconds: must be 0 (off) or 10 to",
        f"{file}: gossip: convicton: unknown key; did you mean conviction?",
    ):
        assert any(fault.startswith(expected) for fault in faults), (expected, faults)
    assert len(faults) == 13


def test_two_listeners_need_two_ports(tmp_path: Path) -> None:
    assert faults_of(None, {"listen_clients": "127.0.0.1:7000", "data_dir": tmp_path}) == [
        "command line: listen_clients: is the same as listen_peers; each listener needs a port of its own"
    ]
    free = dict.fromkeys(("listen_peers", "listen_clients", "listen_admin"), "127.0.0.1:0")
    assert load_config(None, {**free, "data_dir": tmp_path}).listen_admin == "127.0.0.1:0"


def test_the_settings_of_repair_reach_the_service_and_its_schedule(tmp_path: Path) -> None:
    config = load_config(None, {"data_dir": tmp_path, "repair_bytes_per_second": 1e6})
    repair, schedule = config.repair_config(), config.scheduler_settings()
    assert repair.version_at is not None
    assert repair.version_time is not None
    assert repair.version_time(repair.version_at(1_800_000_000.5)) == 1_800_000_000.5
    assert repair.bytes_per_second == 1e6
    assert (schedule.enabled, schedule.period_seconds) == (True, 3600)
    night = {"data_dir": tmp_path, "repair_window": "22:00-06:00"}
    (fault,) = faults_of(None, night)
    assert "needs repair_period_seconds of at least 86400 (it is 3600)" in fault
    assert load_config(None, {**night, "repair_period_seconds": 86_400.0}).scheduler_settings().windows == (
        "22:00-06:00",
    )
    assert not load_config(None, {**night, "repair_period_seconds": 0.0}).scheduler_settings().enabled


def test_every_setting_is_an_option_of_serve() -> None:
    options = {parameter.name for parameter in serve.params}
    assert {field.name for field in fields(KvStoreConfig)} - options == {"gossip"}
