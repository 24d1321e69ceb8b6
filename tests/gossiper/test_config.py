"""The settings of a gossiper: every fault is named at once, and help() describes all of them."""

from __future__ import annotations

import dataclasses
import json
import re
from pathlib import Path
from typing import Any

import pytest

from gossiper.config import GossipConfig
from gossiper.errors import ConfigError


def faults_of(**settings: Any) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        GossipConfig(**{"cluster_name": "test", "listen": "127.0.0.1:0", **settings})
    return caught.value.problems


@pytest.mark.parametrize(
    ("wrong", "fault"),
    [
        ({"quiet_keys": "role"}, "quiet_keys: must be a list of strings, got 'role'"),
        ({"push_fanout": 1.5}, "push_fanout: must be an integer, got 1.5"),
        ({"interval_seconds": "1"}, "interval_seconds: must be a number, got '1'"),
        ({"interval_seconds": True}, "interval_seconds: must be a number, got true"),
        ({"states": {"role": 7}}, "states: must be a mapping of strings to strings, got {'role': 7}"),
        ({"states": [7]}, "states: must be a mapping of strings to strings, got [7]"),
        ({"seeds": None}, "seeds: must be a list of strings, got None"),
        ({"release_version": "\udcff"}, "release_version: must be a string, got '\\udcff'"),
        ({"data_dir": 7}, "data_dir: must be a path, got 7"),
        ({"rejoin": "no"}, "rejoin: must be true or false, got 'no'"),
        (
            {"advertise": "[::]:7000"},
            "advertise: must be an address that other nodes can reach, got the wildcard [::]:7000",
        ),
        ({"listen": "0.0.0.0:1"}, "advertise: required because listen (0.0.0.0:1) is a wildcard address"),
        ({"host_id": "7"}, "host_id: must be a UUID, got '7'"),
        ({"partners": 1}, "partners: must be 0 or between 8 and 128, got 1"),
        ({"digest_form": "short"}, "digest_form: must be compact or plain, got 'short'"),
        ({"quiet_keys": ("a b",)}, "quiet_keys: 'a b' is not a valid application state key"),
    ],
)
def test_a_setting_that_is_wrong(wrong: dict[str, Any], fault: str) -> None:
    assert faults_of(**wrong) == [fault]


@pytest.mark.parametrize("ports", ["7009-7000", "0-7", "7000-", "7000-70000", "-7"])
def test_a_range_of_ports_that_is_none(ports: str) -> None:
    assert [fault.partition(":")[0] for fault in faults_of(listen=f"10.0.0.1:{ports}")] == ["listen"]


def test_the_environment_wins(monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {
        "SEEDS": "a:1, b:2",
        "STATES": "role=web,http=http://a:1/?x=y",
        "PHI_THRESHOLD": "9",
        "MONITORS": "3",
        "REJOIN": "true",
        "DATA_DIR": "/data",
        "PORT_7000_TCP_ADDR": "10.0.0.1",  # Kubernetes sets such ones
    }
    for name, text in variables.items():
        monkeypatch.setenv(f"GOSSIPER_{name}", text)
    config = GossipConfig.from_env(cluster_name="test", listen="127.0.0.1:0", seeds=("c:3",), rack="r")
    assert config == GossipConfig(
        cluster_name="test",
        listen="127.0.0.1:0",
        seeds=("a:1", "b:2"),
        states=(("role", "web"), ("http", "http://a:1/?x=y")),
        phi_threshold=9.0,
        monitors=3,
        rejoin=True,
        data_dir=Path("/data"),
        rack="r",
    )


def test_faults_of_the_environment_name_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, text in {"MONITORS": "few", "SEED": "a:1", "REJOIN": "1", "RACK": ""}.items():
        monkeypatch.setenv(f"GOSSIPER_{name}", text)
    with pytest.raises(ConfigError) as caught:
        GossipConfig.from_env(listen="127.0.0.1:0")
    assert sorted(caught.value.problems) == [
        "GOSSIPER_CLUSTER_NAME: is required and must be a string",
        "GOSSIPER_MONITORS: must be an integer, got 'few'",
        "GOSSIPER_RACK: must be a non-empty printable string, got ''",
        "GOSSIPER_REJOIN: must be true or false, got '1'",
        "GOSSIPER_SEED: unknown key; did you mean seeds?",
    ]


def test_all_faults_at_once() -> None:
    faults = faults_of(cluster_name="", listen="x", seeds=("nowhere",), interval_seconds=0, rack="", conviction="all")
    assert [fault.partition(":")[0] for fault in faults] == [
        "listen",
        "seeds",
        "cluster_name",
        "rack",
        "conviction",
        "interval_seconds",
    ]


def test_a_directory_may_be_text_and_a_name_be_spelled_otherwise() -> None:
    directory: Any = "/var/lib/x"
    host_id = "5F48C90B-0000-4000-8000-00000000000A"
    config = GossipConfig(cluster_name="test", listen="127.0.0.1:0", data_dir=directory, replace=host_id)
    assert (config.data_dir, config.replace) == (Path("/var/lib/x"), host_id.lower())
    assert dataclasses.replace(config, replace="DB1:7000").replace == "db1:7000"


def test_help_describes_every_setting_with_its_default() -> None:
    described = dict(re.findall(r"(?ms)^ {8}(\w+): (.*?)(?=^ {0,8}\S|^$)", GossipConfig.__doc__ or ""))
    described.pop("ConfigError", None)
    fields = {field.name: field.default for field in dataclasses.fields(GossipConfig)}
    assert list(described) == list(fields), "in the same order"
    for name, default in fields.items():
        text = " ".join(described[name].split())
        if default is dataclasses.MISSING:
            assert "Default" not in text
        elif isinstance(default, str | int | float) and not isinstance(default, bool):
            shown = json.dumps(default) if isinstance(default, str) else f"{default:g}"
            assert f"Default: {shown}" in text
        else:
            assert "Default: " in text
