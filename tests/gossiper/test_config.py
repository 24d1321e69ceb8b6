"""Tests for ``GossipConfig``: validation, environment variables and the documentation of each setting."""

import dataclasses
import inspect
import json
import re
from pathlib import Path
from typing import Any

import pytest

from gossiper.config import GossipConfig
from gossiper.errors import ConfigError


def collect_problems(**settings: Any) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        GossipConfig(**{"cluster_name": "test", "listen": "127.0.0.1:0", **settings})
    return caught.value.problems


@pytest.mark.parametrize(
    ("settings", "pattern"),
    [
        ({"tls_roles": "role"}, "tls_roles: .*list.*'role'"),
        ({"min_members": 1.5}, r"min_members: .*integer.*1\.5"),
        ({"interval_seconds": "1"}, "interval_seconds: .*number.*'1'"),
        ({"interval_seconds": True}, "interval_seconds: .*number.*true"),
        ({"metadata": {"role": ""}}, "metadata: .*role"),
        ({"metadata": {"role": 7}}, "metadata: .*mapping.*'role': 7"),
        ({"metadata": [7]}, r"metadata: .*mapping.*\[7\]"),
        ({"seeds": None}, "seeds: .*list.*None"),
        ({"rack": "\udcff"}, r"rack: .*string.*\\udcff"),
        ({"data_dir": 7}, "data_dir: .*path.*7"),
        ({"advertise": "[::]:7000"}, r"advertise: .*wildcard.*\[::\]:7000"),
        ({"listen": "0.0.0.0:1"}, r"advertise: required.*0\.0\.0\.0:1"),
        ({"host_id": "7"}, "host_id: .*UUID.*'7'"),
        ({"min_members": 0}, "min_members: .*0"),
        ({"failure_detection": "short"}, "failure_detection: .*monitors.*'short'"),
    ],
)
def test_invalid_setting_is_reported(settings: dict[str, Any], pattern: str) -> None:
    (problem,) = collect_problems(**settings)
    assert re.match(pattern, problem)


@pytest.mark.parametrize("ports", ["7009-7000", "0-7", "7000-", "7000-70000", "-7"])
def test_invalid_port_range_is_rejected(ports: str) -> None:
    assert [problem.partition(":")[0] for problem in collect_problems(listen=f"10.0.0.1:{ports}")] == ["listen"]


def test_environment_overrides_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {
        "SEEDS": "a:1, b:2",
        "METADATA": "role=web,http=http://a:1/?x=y",
        "PHI_THRESHOLD": "9",
        "MIN_MEMBERS": "3",
        "DATA_DIR": "/data",
        "PORT_7000_TCP_ADDR": "10.0.0.1",  # Kubernetes injects variables like this one.
    }
    for name, text in variables.items():
        monkeypatch.setenv(f"GOSSIPER_{name}", text)
    config = GossipConfig.from_env(cluster_name="test", listen="127.0.0.1:0", seeds=("c:3",), rack="r")
    assert config == GossipConfig(
        cluster_name="test",
        listen="127.0.0.1:0",
        seeds=("a:1", "b:2"),
        metadata=(("role", "web"), ("http", "http://a:1/?x=y")),
        phi_threshold=9.0,
        min_members=3,
        data_dir=Path("/data"),
        rack="r",
    )


def test_environment_errors_name_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, text in {"MIN_MEMBERS": "few", "SEED": "a:1", "RACK": ""}.items():
        monkeypatch.setenv(f"GOSSIPER_{name}", text)
    with pytest.raises(ConfigError) as caught:
        GossipConfig.from_env(listen="127.0.0.1:0")
    patterns = [
        "GOSSIPER_CLUSTER_NAME: .*required",
        "GOSSIPER_MIN_MEMBERS: .*'few'",
        "GOSSIPER_RACK: .*non-empty",
        "GOSSIPER_SEED: unknown.*seeds",
    ]
    for pattern, problem in zip(patterns, sorted(caught.value.problems), strict=True):
        assert re.match(pattern, problem)


def test_all_errors_are_reported_together() -> None:
    problems = collect_problems(
        cluster_name="", listen="x", seeds=("nowhere",), interval_seconds=0, rack="", failure_detection="all"
    )
    assert [problem.partition(":")[0] for problem in problems] == [
        "listen",
        "seeds",
        "cluster_name",
        "rack",
        "failure_detection",
        "interval_seconds",
    ]


def test_data_dir_is_normalized() -> None:
    directory: Any = "/var/lib/x"
    config = GossipConfig(cluster_name="test", listen="127.0.0.1:0", data_dir=directory)
    assert config.data_dir == Path("/var/lib/x")


def test_help_describes_every_setting_with_its_default() -> None:
    descriptions = dict(re.findall(r"(?ms)^ {4}(\w+): (.*?)(?=^ {0,4}\S|^$)", inspect.getdoc(GossipConfig) or ""))
    descriptions.pop("ConfigError", None)
    fields = {field.name: field.default for field in dataclasses.fields(GossipConfig)}
    assert descriptions.keys() == fields.keys()
    own_names = list(inspect.get_annotations(GossipConfig))  # Inherited fields come first, whatever their importance.
    assert [name for name in descriptions if name in own_names] == own_names, "document the settings in field order"
    for name, default in fields.items():
        text = " ".join(descriptions[name].split())
        if default is dataclasses.MISSING:
            assert "Default" not in text
        elif isinstance(default, str | int | float) and not isinstance(default, bool):
            formatted_default = json.dumps(default) if isinstance(default, str) else f"{default:g}"
            assert f"Default: {formatted_default}" in text
        else:
            assert "Default: " in text
