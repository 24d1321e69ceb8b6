"""Tests of ``nodetool jobs`` and the job gauges, on a real member that has no job itself."""

import asyncio
import re
from collections.abc import AsyncIterator
from datetime import datetime
from pathlib import Path

import pytest
import yaml
from commands import run_nodetool, serve_admin
from job_periods import compute_long_interval

from gossiper import AsyncGossiper, Run
from gossiper.admin import GossipAdmin
from gossiper.metrics import TEXTS
from gossiper.testing import MemoryCluster

RULES_PATH = Path(__file__).parents[3] / "docs" / "monitoring" / "alerts.yml"


async def succeed(_: Run) -> None:
    await asyncio.sleep(0)


async def fail(_: Run) -> None:
    await asyncio.sleep(0)
    raise RuntimeError("the database is down")


@pytest.fixture
async def observer() -> AsyncIterator[AsyncGossiper]:
    """A member that knows a job that has failed, a job that has succeeded, and a vacant role without a job."""
    async with MemoryCluster(interval_seconds=0.1, acceptable_pause_seconds=60) as cluster:
        observer, worker = await cluster.start_node(), await cluster.start_node()
        candidate = await cluster.start_node(metadata={"role": "vacant"})
        worker.run_periodically("broken", fail, interval_seconds=compute_long_interval())
        worker.run_periodically("healthy", succeed, interval_seconds=compute_long_interval())
        await cluster.wait_until(lambda: observer.leader("vacant") is not None)
        await cluster.stop(candidate)
        expected = [("failed", True), ("succeeded", True), ("", False)]
        await cluster.wait_until(lambda: [(job.outcome, bool(job.leader)) for job in observer.jobs()] == expected)
        yield observer


async def test_jobs_lists_every_role(observer: AsyncGossiper, capsys: pytest.CaptureFixture[str]) -> None:
    report = observer.jobs()[1]
    assert report.leader is not None
    async with serve_admin(GossipAdmin(observer)) as port:
        text = await run_nodetool(capsys, "jobs", port=port)
        broken, healthy, vacant = (await run_nodetool(capsys, "jobs", "--output", "json", port=port)).json["jobs"]
        await run_nodetool(capsys, "drain", port=port)
        assert "stale" in (await run_nodetool(capsys, "jobs", port=port)).err

    assert (text.status, text.err) == (0, "")
    leader, duration = re.escape(report.leader.endpoint), r"\d+ (s|min|h|d)"
    patterns = [
        rf"broken +{leader} +{duration} ago +(failed|running) +\d +in {duration} +{duration}",
        rf"healthy +{leader} +{duration} ago +succeeded +1 +in {duration} +-",
        r"vacant +\(none\)( +-){5}",
    ]
    for pattern, line in zip(patterns, text.out.splitlines()[1:], strict=True):
        assert re.fullmatch(pattern, line), line

    assert broken["overdue_seconds"] > 0
    times = [datetime.fromisoformat(healthy.pop(key)) for key in ("started_time", "period_time", "next_run_time")]
    assert times == [report.started_at, report.period, report.next_run_at]
    assert healthy == {
        "role": "healthy",
        "leader": report.leader.endpoint,
        "token": report.leader.token,
        "outcome": "succeeded",
        "attempt": 1,
        "overdue_seconds": 0,
    }
    assert {key for key, value in vacant.items() if value is not None} == {"role", "attempt", "overdue_seconds"}


async def test_jobs_succeeds_without_any_role(capsys: pytest.CaptureFixture[str]) -> None:
    async with MemoryCluster() as cluster, serve_admin(GossipAdmin(await cluster.start_node())) as port:
        assert "candidate" in (await run_nodetool(capsys, "jobs", port=port)).out
        assert (await run_nodetool(capsys, "jobs", "--output", "json", port=port)).json == {"jobs": []}


async def test_gauges_describe_every_role_and_include_that_of_the_alert(observer: AsyncGossiper) -> None:
    report = observer.jobs()[1]
    assert report.leader is not None
    assert report.started_at is not None
    assert report.next_run_at is not None
    gauges = dict(observer.metrics.snapshot())
    assert {series: value for series, value in gauges.items() if re.search("healthy|vacant", series)} == {
        f'gossiper_job_leader{{endpoint="{report.leader.endpoint}",role="healthy"}}': 1,
        'gossiper_job_outcome{outcome="succeeded",role="healthy"}': 1,
        'gossiper_job_last_run_timestamp_seconds{role="healthy"}': report.started_at.timestamp(),
        'gossiper_job_next_run_timestamp_seconds{role="healthy"}': report.next_run_at.timestamp(),
        'gossiper_job_overdue_seconds{role="healthy"}': 0,
        'gossiper_job_leader{endpoint="",role="vacant"}': 0,
    }
    assert {series.partition("{")[0] for series in gauges} <= {name.partition("{")[0] for name in TEXTS}
    (group,) = (group for group in yaml.safe_load(RULES_PATH.read_text())["groups"] if group["name"] == "jobs")
    (name,) = re.findall(r"gossiper_\w+", group["rules"][0]["expr"])
    assert gauges[f'{name}{{role="broken"}}'] > 0
