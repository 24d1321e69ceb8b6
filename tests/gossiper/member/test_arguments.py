"""Calls every public method with invalid arguments. Each call must fail, name the argument and change nothing."""

import asyncio
import dataclasses
import inspect
import math
import typing
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from gossiper import AsyncGossiper, ConfigError, GossipConfig, Gossiper, PublishError, Tenure, format_explanation
from gossiper.testing import BlockingCluster, MemoryCluster, run

SURROGATE = "a\udc80"
PEER = "127.0.0.1:9"


@dataclasses.dataclass(frozen=True)
class Kind:
    """A valid value of a parameter, values of the wrong type, and wrong values of the right type."""

    valid: object
    wrong_types: tuple[object, ...]
    wrong_values: tuple[object, ...] = ()


async def do_nothing(_: object) -> None:
    """Do nothing."""


NOT_TEXT = (42, b"x", None, ["x"], True)
NOT_NUMBERS = ("1", True, timedelta(seconds=1), [1], 1j)
TEXT = Kind("x", NOT_TEXT, (SURROGATE,))
NAME = Kind("x", NOT_TEXT, (SURROGATE, "", "x" * 300))
FLAG = Kind(True, ("false", 0, 1))
SECONDS = Kind(1, (*NOT_NUMBERS, None), (math.nan, -1, -math.inf, -(10**400)))
FUNCTION = Kind(do_nothing, (None, "f", 42))
KINDS = {
    **dict.fromkeys(("key", "key_prefix", "status"), TEXT),
    **dict.fromkeys(("name", "role"), NAME),
    **dict.fromkeys(("serving", "alive", "force", "cut", "wait", "quiet", "standby"), FLAG),
    **dict.fromkeys(("timeout_seconds", "within_seconds", "interval_seconds"), SECONDS),
    **dict.fromkeys(("function", "callback", "register", "factory"), FUNCTION),
    "reason": Kind("x", NOT_TEXT),
    "cron": Kind("* * * * *", NOT_TEXT, (SURROGATE, "", "a b c d e")),
    "timezone": Kind("UTC", NOT_TEXT, (SURROGATE, "", "../x", "Europe")),
    "host_id": Kind("x", NOT_TEXT, (SURROGATE, "")),
    "endpoint": Kind(PEER, (*NOT_TEXT, ("127.0.0.1", 9)), (SURROGATE, "", "a b:1", "host:99999")),
    "count": Kind(1, (*NOT_NUMBERS, None, 1.5), (-1,)),
    "retries": Kind(1, (*NOT_NUMBERS, None, 1.5), (-1,)),
    "token": Kind(1, (*NOT_NUMBERS, None, 1.5), (-1, 2**64)),
    "payload": Kind("x", (42, None, {"a": 1}, [1]), (SURROGATE, "é" * 513, bytes(1025))),
    "values": Kind({"a": "b"}, ("a", None, [("a", "b")], {"a": 1}, {1: "a"}, {"a": b"b"}), ({"a": SURROGATE},)),
    "where": Kind(
        {"a": "b"},
        ("role", ("role", "web"), len, {"a": 1}, {"a": None}, {"a": ["b"]}, {1: "a"}),
        ({"a b": "c"}, {"": ""}, {"Role": "x"}, {"a": SURROGATE}, {SURROGATE: "a"}),
    ),
}


def list_calls(
    target: object, kinds: dict[str, Kind]
) -> Iterator[tuple[Callable[..., Any], dict[str, Any], str, bool]]:
    """Yield each public method with arguments, the name of the invalid one, and whether its type is wrong."""
    for name, _ in inspect.getmembers(type(target), inspect.isfunction):
        if name.startswith("_") or name == "put":  # Only the protocol puts events into a subscription.
            continue
        method = getattr(target, name)
        parameters = [
            parameter
            for parameter in inspect.signature(method).parameters.values()
            if parameter.kind not in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL)
        ]
        valid = {p.name: kinds[p.name].valid for p in parameters if p.default is p.empty}
        for parameter in parameters:
            kind = kinds[parameter.name]  # A new parameter needs an entry in the table.
            if name == "run_periodically":  # It needs exactly one schedule.
                is_interval = parameter.name == "interval_seconds"
                valid |= {"cron": None if is_interval else kinds["cron"].valid}
            for index, value in enumerate((*kind.wrong_types, *kind.wrong_values)):
                if value is not None or parameter.default is not None:
                    yield method, {**valid, parameter.name: value}, parameter.name, index < len(kind.wrong_types)


async def find_problems(target: object, kinds: dict[str, Kind], snapshot: Callable[[], object]) -> list[str]:
    problems = []
    for method, arguments, name, is_wrong_type in list_calls(target, kinds):
        call, before = f"{method.__name__}({name}={arguments[name]!r:.30})", snapshot()
        try:
            if inspect.isawaitable(result := method(**arguments)):
                await result
        except (TypeError, ValueError, PublishError) as error:
            if isinstance(error, TypeError) != is_wrong_type or name not in str(error):
                problems.append(f"{call} raised {error!r}")
        except Exception as error:  # noqa: BLE001 - reported below
            problems.append(f"{call} raised {error!r}")
        else:
            problems.append(f"{call} was accepted")
        if snapshot() != before:
            problems.append(f"{call} changed the state")
    return problems


def take_snapshot(node: AsyncGossiper | Gossiper) -> object:
    members = [(view.endpoint, view.metadata) for view in node.members()]
    return members, node.info().gossip_active, node._runner.engine.user_events.lamport_time


def test_methods_of_async_gossiper_reject_invalid_arguments() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            node = await cluster.start_node()
            await asyncio.sleep(5)
            assert await find_problems(node, KINDS, lambda: take_snapshot(node)) == []
            assert await find_problems(node.events(), KINDS, tuple) == []
            assert await find_problems(Tenure("x", 1), {"seconds": SECONDS}, tuple) == []
            explanation: Any = await node.explain(PEER)
            with pytest.raises(TypeError, match="width"):
                format_explanation(explanation, explanation.endpoint)
            with pytest.raises(TypeError, match="explanation"):
                format_explanation(explanation.endpoint)

    run(scenario())


def finish(coroutine: typing.Coroutine[Any, Any, list[str]]) -> list[str]:
    """Run a coroutine that never suspends, without an event loop."""
    with pytest.raises(StopIteration) as stop:
        coroutine.send(None)
    return list(stop.value.value)


def test_methods_of_gossiper_reject_invalid_arguments() -> None:
    kinds = {**KINDS, "function": dataclasses.replace(FUNCTION, valid=print)}
    with BlockingCluster() as cluster:
        node = cluster.start_node()
        assert finish(find_problems(node, kinds, lambda: take_snapshot(node))) == []


CLUSTER_KINDS = {
    **KINDS,
    "left": Kind(PEER, (42, None, [42]), ([], "host")),
    "right": Kind("127.0.0.2:9", (42, None, [42]), ([], "host")),
    "condition": Kind(bool, (True, None, do_nothing)),
    "clock": Kind(None, (42,)),
    "setup": Kind(None, (42, do_nothing)),
    "description": TEXT,
    "gossiper": Kind(None, (PEER, None)),
}


def test_methods_of_test_clusters_reject_invalid_arguments() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            await cluster.start_node()
            assert await find_problems(cluster, CLUSTER_KINDS, lambda: cluster.nodes) == []
            with pytest.raises(TypeError, match="gossipers"):
                await cluster.converged(typing.cast("Any", cluster.nodes))

    run(scenario())
    with BlockingCluster() as cluster:
        cluster.start_node()
        assert finish(find_problems(cluster, CLUSTER_KINDS, lambda: cluster.nodes)) == []


@pytest.mark.slow
@pytest.mark.parametrize("setting", [field.name for field in dataclasses.fields(GossipConfig)])
@pytest.mark.parametrize("build", [GossipConfig, GossipConfig.from_env, Gossiper, AsyncGossiper, MemoryCluster])
def test_setting_of_wrong_type_is_a_type_error(build: Callable[..., object], setting: str) -> None:
    annotation = typing.get_type_hints(GossipConfig)[setting]
    values: list[object] = [timedelta(seconds=1), b"x", 1 if annotation is bool else True]
    if not {str, Path} & {annotation, *typing.get_args(annotation)} or typing.get_origin(annotation) is tuple:
        values.append("1")
    for value in values:
        with pytest.raises(TypeError, match=f"^{setting}:") as caught:
            build(**{"cluster_name": "shop", "listen": "127.0.0.1:0", setting: value})
        assert isinstance(caught.value, ConfigError)


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("metadata", {"Role": "x"}),
        ("metadata", {"STATUS": "NORMAL"}),
        ("metadata", {"RACK": "a"}),
        ("metadata", {"a": "x" * 20_000}),
        ("metadata", {"a": SURROGATE}),
        ("rack", "x" * 20_000),
        ("metadata", {"RELEASE_VERSION": "1"}),
        ("interval_seconds", math.nan),
        ("cluster_name", SURROGATE),
    ],
    ids=lambda value: ascii(value)[:20],
)
def test_invalid_setting_is_rejected_before_the_start(setting: str, value: object) -> None:
    settings: dict[str, Any] = {"cluster_name": "shop", setting: value}
    with pytest.raises(ConfigError, match=f"^{setting}: "):
        Gossiper(**settings)


@pytest.mark.parametrize("name", ["config", "own_thread", "transport", "clock", "metrics", "seed"])
@pytest.mark.parametrize("member_class", [Gossiper, AsyncGossiper])
def test_constructor_argument_of_wrong_type_is_named(member_class: Callable[..., object], name: str) -> None:
    with pytest.raises(TypeError, match=f"^{name}"):
        member_class(**{"config": "shop", name: 42})
