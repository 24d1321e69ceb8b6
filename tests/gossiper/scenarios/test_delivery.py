"""Tests that nothing is lost silently right after a member has started or right before it stops."""

import asyncio
import subprocess
import sys
from collections.abc import Awaitable, Callable

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from members import Members, cluster_of, end_gossip

from gossiper import AsyncGossiper, DeliveryError, GossipConfig, Gossiper, UserEvent
from gossiper.core.model.application_states import format_health
from gossiper.limits import HEALTH_REASON_BYTES_MAX

END_BY_NAME: dict[str, Callable[[AsyncGossiper], Awaitable[object]]] = {
    "stop": AsyncGossiper.stop,
    "leave": AsyncGossiper.leave,
    "drain": end_gossip,
}
ENDINGS = pytest.mark.parametrize("ending", END_BY_NAME)
SCRIPT = "10.0.1.1:7000"


def list_heard(cluster: Members, member: AsyncGossiper) -> list[str]:
    return [event.name for event in cluster._events[member] if isinstance(event, UserEvent)]


async def start_script(cluster: Members, *, age_seconds: float = 0.0) -> AsyncGossiper:
    """Start a member on links with a delay, so that it has marked no peer alive when its start returns."""
    for node in cluster.nodes:
        cluster.network.delay(node.endpoint, SCRIPT, 0.002)
    script = await cluster.start_node(SCRIPT)
    if age_seconds:
        await asyncio.sleep(age_seconds)
    return script


@pytest.mark.slow
@ENDINGS
@pytest.mark.parametrize("age_seconds", [0, 0.005, 2])
@cluster_of(6)
async def test_last_broadcasts_and_values_arrive(cluster: Members, ending: str, age_seconds: float) -> None:
    nodes = cluster.nodes
    script = await start_script(cluster, age_seconds=age_seconds)
    await script.publish({"result": "done"})
    for name in "abc":
        await script.broadcast(name)
    await END_BY_NAME[ending](script)
    await script.abort()
    await asyncio.sleep(0.5)
    for node in nodes:
        assert sorted(list_heard(cluster, node)) == ["a", "b", "c"]
        view = node.member(SCRIPT)
        assert view is not None
        assert view.get("result") == "done"


@cluster_of(3)
async def test_broadcast_right_after_start_arrives_without_stop(cluster: Members) -> None:
    script = await start_script(cluster)
    await script.broadcast("a")
    await asyncio.sleep(0.1)
    assert [list_heard(cluster, node) for node in cluster.nodes[:3]] == [["a"]] * 3


@pytest.mark.slow
@cluster_of(2)
async def test_burst_before_stop_arrives(cluster: Members) -> None:
    nodes = cluster.nodes
    script = await start_script(cluster)
    for number in range(1500):
        await script.broadcast(str(number))
    await script.stop()
    await asyncio.sleep(0.5)
    assert [len(list_heard(cluster, node)) for node in nodes] == [1500, 1500]


@cluster_of(2)
async def test_values_of_member_that_stops_silently_arrive(cluster: Members) -> None:
    guest = await cluster.start_node(initial_status="BOOT")
    await asyncio.sleep(3.5)
    await guest.publish({"LOAD": "done"})  # A quiet key, which no rumour has carried.
    await guest.stop()
    assert [view and view.get("LOAD") for view in (node.member(guest.endpoint) for node in cluster.nodes)] == [
        "done"
    ] * 2


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "hang", "stop"])
@pytest.mark.parametrize("stops", [False, True])
@cluster_of(9)
async def test_broadcast_reaches_survivors_among_unconvicted_peers(cluster: Members, fault: str, stops: bool) -> None:
    *victims, survivor, sender = cluster.nodes
    await asyncio.sleep(6)
    stop_tasks = [asyncio.create_task(cluster.stop(victim)) for victim in victims if fault == "stop"]
    for victim in victims:
        if fault == "kill":
            await cluster.kill(victim)
        elif fault == "hang":
            cluster.network.cut(victim.endpoint, sender.endpoint)
    for name in "abcde":
        await sender.broadcast(name)
        await asyncio.sleep(0 if stops else 0.1)
    await (sender.stop() if stops else asyncio.sleep(2))
    await asyncio.gather(*stop_tasks, asyncio.sleep(0.01))
    assert sorted(list_heard(cluster, survivor)) == list("abcde")


@pytest.mark.parametrize("sender_index", [0, 2])
@cluster_of(3)
async def test_member_that_has_just_started_receives_broadcast(cluster: Members, sender_index: int) -> None:
    sender = cluster.nodes[sender_index]
    await sender.broadcast("before")
    await asyncio.sleep(0.5)
    newcomer = await start_script(cluster)
    await asyncio.sleep(0)
    await sender.broadcast("after")
    await sender.stop()
    await asyncio.sleep(0.5)
    assert list_heard(cluster, newcomer) == ["after"]


@pytest.mark.slow
@ENDINGS
@pytest.mark.parametrize("action", ["broadcast", "published"])
@pytest.mark.parametrize("age_seconds", [0, 7])
@cluster_of(2)
async def test_unacknowledged_item_raises_once(cluster: Members, ending: str, action: str, age_seconds: float) -> None:
    nodes = cluster.nodes
    script = await start_script(cluster, age_seconds=age_seconds)
    cluster.split([script], nodes)
    await (script.broadcast("a") if action == "broadcast" else script.publish({"result": "done"}))
    with pytest.raises(DeliveryError, match=action):
        await (script.leave(timeout_seconds=1) if ending == "leave" else END_BY_NAME[ending](script))
    assert not script.info().gossip_active
    await script.stop()


@cluster_of(2)
async def test_stop_in_partition_does_not_raise_for_what_was_delivered_before(cluster: Members) -> None:
    a, b = cluster.nodes
    await a.broadcast("a")
    await a.publish({"key": "value"})
    await asyncio.sleep(0.1)
    cluster.split([a], [b])
    await a.stop()


@cluster_of(2)
async def test_delivery_error_does_not_hide_exception_of_application(cluster: Members) -> None:
    a, b = cluster.nodes
    cluster.split([a], [b])
    await a.broadcast("a")
    await a.__aexit__(KeyError, KeyError(), None)
    await b.broadcast("b")
    with pytest.raises(DeliveryError):
        await b.__aexit__(None, None, None)


@pytest.mark.parametrize("peers", ["stopped", "killed", "convicted", "stopping"])
@cluster_of(2)
async def test_member_that_is_alone_does_not_raise(cluster: Members, peers: str) -> None:
    a, b = cluster.nodes
    if peers == "convicted":
        cluster.split([a], [b])
        await cluster.wait_for_view(b, "down")
    elif peers != "stopping":
        await (cluster.stop(b) if peers == "stopped" else cluster.kill(b))
    await a.broadcast("a")
    await a.publish({"key": "value"})
    await asyncio.gather(b.stop(), a.stop())


@cluster_of(2)
async def test_broadcast_that_reaches_nobody_is_logged(cluster: Members, caplog: pytest.LogCaptureFixture) -> None:
    a, b = cluster.nodes
    cluster.split([a], [b])
    await a.broadcast("a")
    await cluster.wait_until(lambda: "reached no other member" in caplog.text)


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    [
        "g = Gossiper(config); g.start(); g.broadcast('bye')",
        "g = AsyncGossiper(config)\nasync def main(): await g.start(); await g.broadcast('bye')\nasyncio.run(main())",
    ],
    ids=["sync", "async"],
)
def test_broadcast_arrives_at_interpreter_exit(program: str) -> None:
    with Gossiper(GossipConfig.local()) as listener:
        events = listener.events()
        header = (
            "import asyncio; from gossiper import AsyncGossiper, GossipConfig, Gossiper\n"
            f"config = GossipConfig.local(seeds=({listener.endpoint!r},))\n"
        )
        result = subprocess.run([sys.executable, "-c", header + program], capture_output=True, timeout=60, check=True)
    assert b"Error" not in result.stderr
    assert [event.name for event in events if isinstance(event, UserEvent)] == ["bye"]


@given(st.text(st.characters(), max_size=400))
@example("caf\udce9")
@example("\u20ac" * 20_000)
def test_any_health_reason_becomes_short_printable_line(reason: str) -> None:
    prefix, _, text = format_health(serving=False, reason=reason).partition(",")
    assert prefix == "not_serving"
    assert text.isprintable()
    assert len(text.encode()) <= HEALTH_REASON_BYTES_MAX


@pytest.mark.parametrize(
    ("reason", "expected"),
    [("no caf\udce9", "no caf\\udce9"), ("a,\n b\x1b", "a, b\\x1b"), ("x" * 20_000, "x" * 1_021 + "...")],
    ids=["surrogate", "control", "long"],
)
@cluster_of(2)
async def test_health_takes_effect_whatever_its_reason(cluster: Members, reason: str, expected: str) -> None:
    a, b = cluster.nodes
    a.set_health(serving=False, reason=reason)
    await cluster.converged()
    view = b.member(a.endpoint)
    assert view is not None
    assert (view.serving, view.health_reason) == (False, expected)


@pytest.mark.parametrize(("is_restored", "delay_seconds"), [(True, 0.05), (False, 0.002)])
@cluster_of(3)
async def test_items_survive_a_relay_that_stops(cluster: Members, delay_seconds: float, *, is_restored: bool) -> None:
    """The sender cannot reach the third member, either because of a short outage of that member's links or for good."""
    sender, relay, third = cluster.nodes
    await asyncio.sleep(2)
    cluster.network.delay(sender.endpoint, relay.endpoint, 0.001)
    cluster.network.cut(sender.endpoint, third.endpoint)
    if is_restored:
        cluster.network.cut(relay.endpoint, third.endpoint)
        asyncio.get_running_loop().call_later(0.3, cluster.network.heal_all)

    async def send() -> None:
        await sender.broadcast("event")
        await sender.publish({"key": "value"})
        await cluster.stop(sender)

    async def stop_relay() -> None:
        await asyncio.sleep(delay_seconds)
        await cluster.stop(relay)

    await asyncio.gather(send(), stop_relay())
    await asyncio.sleep(5)
    view = third.member(sender.endpoint)
    assert (list_heard(cluster, third), view and view.metadata.get("key")) == (["event"], "value")
