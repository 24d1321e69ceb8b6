"""Tests that seeds are looked up again while the name server's answer is out of date."""

import asyncio
from collections.abc import Callable

import pytest
from members import Members, cluster_of

A, B, C, D = (f"10.0.0.{number}:7000" for number in range(1, 5))
OLD = "10.0.0.99:7000"


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> dict[str, Callable[[], list[str]]]:
    """Replace DNS with a function for each name."""
    records: dict[str, Callable[[], list[str]]] = {}

    async def look_up(name: str, _port: int | None) -> dict[str, tuple[str, ...]]:
        return dict.fromkeys(records[name](), (name,))

    monkeypatch.setattr("gossiper.seeds.look_up", look_up)
    return records


def change_after(seconds: float, before: list[str], after: list[str]) -> Callable[[], list[str]]:
    loop = asyncio.get_running_loop()
    changed_at = loop.time() + seconds
    return lambda: before if loop.time() < changed_at else after


@pytest.mark.parametrize("old_address", ["refuses", "is silent"])
@cluster_of(0)
async def test_members_start_soon_after_name_is_corrected(
    cluster: Members, names: dict[str, Callable[[], list[str]]], old_address: str
) -> None:
    names["shop"] = change_after(5, [OLD], [A, B, C])
    if old_address == "is silent":
        for endpoint in (A, B, C):
            cluster.network.cut(endpoint, OLD)
    async with asyncio.timeout(10):
        await asyncio.gather(*(cluster.start_node(endpoint, seeds=("dns:shop:7000",)) for endpoint in (A, B, C)))
        await cluster.converged()


@pytest.mark.parametrize("groups", [[[A], [B], [C]], [[A, B], [C, D]]], ids=["alone", "pairs"])
@cluster_of(0)
async def test_separate_clusters_merge_soon_after_name_is_corrected(
    cluster: Members, names: dict[str, Callable[[], list[str]]], groups: list[list[str]]
) -> None:
    everybody = [endpoint for group in groups for endpoint in group]
    async with asyncio.timeout(10):
        for index, group in enumerate(groups):
            names[f"shop{index}"] = change_after(5, group, everybody)
            for endpoint in group:
                await cluster.start_node(endpoint, seeds=(f"dns:shop{index}:7000",))
        await cluster.converged()


@pytest.mark.slow
@cluster_of(0)
async def test_lookups_back_off_and_resume_when_last_peer_is_lost(
    cluster: Members, names: dict[str, Callable[[], list[str]]]
) -> None:
    times: list[float] = []
    records = [A]

    def look_up() -> list[str]:
        times.append(asyncio.get_running_loop().time())
        return records

    names["shop"] = look_up
    a = await cluster.start_node(A, seeds=("dns:shop:7000",))
    await asyncio.sleep(100)
    assert 9 <= times[-1] - times[-2] <= 11.1
    b = await cluster.start_node(B)
    await asyncio.sleep(300)
    assert times[-1] - times[-2] >= 54
    lookup_count = len(times)
    await cluster.wait_until(lambda: len(times) > lookup_count, 70)
    c = await cluster.start_node(C, seeds=(C,))
    await cluster.stop(b)
    await asyncio.sleep(2)
    records[:] = [C]
    await cluster.converged(a, c, timeout_seconds=3)
