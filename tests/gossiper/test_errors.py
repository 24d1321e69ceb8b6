"""Tests for what a user sees of an error: its name in a traceback, its copy in another process, and its advice."""

import pickle
import traceback
from typing import Any

import pytest

import gossiper
import gossiper.testing
from gossiper import AsyncGossiper, ConfigError, GossipConfig, Gossiper
from gossiper.admin import GossipAdmin
from gossiper.testing import BlockingCluster, MemoryCluster, run


def create_type_error() -> ConfigError:
    settings: dict[str, Any] = {"cluster_name": "shop", "listen": 7000}
    with pytest.raises(ConfigError) as caught:
        GossipConfig(**settings)
    return caught.value


@pytest.mark.parametrize("package", [gossiper, gossiper.testing])
def test_traceback_names_an_error_as_it_is_imported(package: Any) -> None:
    for name in filter(lambda name: name.endswith("Error"), package.__all__):
        error_type = getattr(package, name)
        assert traceback.format_exception_only(error_type.__new__(error_type)) == [f"{package.__name__}.{name}\n"]


def test_setting_of_the_wrong_type_is_shown_as_a_config_error() -> None:
    error = create_type_error()
    assert isinstance(error, TypeError)
    assert traceback.format_exception_only(error)[0].startswith("gossiper.ConfigError: ")


def test_errors_survive_pickling() -> None:
    errors = [
        create_type_error(),
        ConfigError(["first", "second"]),
        gossiper.JoinError("rejected"),
        gossiper.RemoteError("127.0.0.1:7000", "KeyError", "'cart'"),
        gossiper.CallTimeoutError("127.0.0.1:7000", "no reply"),
        gossiper.UnreachableError("127.0.0.1:7000", "refused", may_have_run=False),
    ]
    for error in errors:
        copy = pickle.loads(pickle.dumps(error))
        assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))


def test_admin_service_names_the_class_that_it_needs() -> None:
    member: Any = Gossiper(GossipConfig.local())
    with pytest.raises(TypeError, match="an AsyncGossiper"):
        GossipAdmin(member)


@pytest.mark.parametrize("method", ["stop", "kill", "restart"])
def test_clusters_name_the_cluster_for_the_other_kind_of_node(method: str) -> None:
    with BlockingCluster() as cluster, pytest.raises(TypeError, match="MemoryCluster"):
        getattr(cluster, method)(AsyncGossiper(GossipConfig.local()))
    with pytest.raises(TypeError, match="BlockingCluster"):
        run(getattr(MemoryCluster(), method)(Gossiper(GossipConfig.local())))
