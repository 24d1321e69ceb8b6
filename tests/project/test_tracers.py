"""Runs every kind of gRPC call under OpenTelemetry and Sentry, which wrap all channels and servers of a process."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack
from typing import Final

import pytest
from commands import run_nodetool
from kv_nodes import wait_until
from opentelemetry.instrumentation import grpc as instrumentation
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pages import ROOT, find_code_blocks
from replicated_dicts import HOUR, Store, number_rows

from antientropy import AsyncSharedMap
from gossiper import AsyncGossiper, GossipConfig

pytestmark = pytest.mark.slow

#: The tests that run again under each tracer, together with the processes that they start.
SERVICE_TESTS: Final = (
    "project/test_tracers.py::test_application_uses_every_service",
    "antientropy/repair/rpc/test_transport.py",
)
TRACED_TESTS: Final = (
    *SERVICE_TESTS,
    "gossiper_tools/kvstore/test_node.py",
    "gossiper_tools/nodetool/test_questions.py::test_keys_are_listed_and_one_repair_is_one_row",
    "gossiper_tools/nodetool/test_repair.py",
    "gossiper_tools/nodetool/test_repair_nodes.py::test_cancelled_repair_leaves_no_sessions",
    "gossiper_tools/nodetool/test_sharded.py::test_blocked_decommission_names_its_blocker_survives_ctrl_c_and_can_be_cancelled",
    "peerkit/rpc/test_admission.py::test_client_disconnect_is_not_logged",
    "peerkit/rpc/test_admission.py::test_idle_calls_of_some_services_do_not_starve_another",
    "peerkit/rpc/test_admission.py::test_service_is_unavailable_until_it_is_ready",
    "security/test_admin_access.py::test_admin_services_on_an_application_server_require_an_operator",
)
EXCLUSION_VARIABLE: Final = "OTEL_PYTHON_GRPC_EXCLUDED_SERVICES"


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("tracer", "tests"),
    [
        pytest.param("opentelemetry", TRACED_TESTS, id="opentelemetry"),
        pytest.param("sentry", SERVICE_TESTS, id="sentry-services"),
        pytest.param("sentry", TRACED_TESTS, id="sentry", marks=pytest.mark.soak),
    ],
)
def test_calls_work_under_a_tracer(tracer: str, tests: tuple[str, ...]) -> None:
    def run_python(*arguments: str) -> str:
        environment = {**os.environ, "TEST_TRACER": tracer, "PYTHONPATH": str(ROOT / "tests" / "support" / "traced")}
        result = subprocess.run(
            [sys.executable, *arguments], cwd=ROOT, env=environment, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    # Python continues after an error in sitecustomize, and the tests would then pass without a tracer.
    assert tracer in run_python("-c", "import grpc; print(grpc.aio.server.__code__.co_filename)")
    # Sentry imports anyio, and pytest would warn that it is too late to rewrite the assertions of that plugin.
    run_python("-m", "pytest", "-x", "--assert=plain", *(f"tests/{name}" for name in tests))


async def run_application(capsys: pytest.CaptureFixture[str]) -> None:
    """Start three members, and check their fills, maps, heartbeats, direct calls, and a repair in all directions."""
    rows, seeds = number_rows(3_000), tuple[str, ...]()
    stores = [Store(rows, HOUR), Store({}, HOUR), Store({}, HOUR)]
    async with AsyncExitStack() as stack:
        for store in stores:
            member = AsyncGossiper(GossipConfig.local(seeds=seeds))
            store.attach(member)
            flags = AsyncSharedMap(member, "flags")
            member.handler("upper")(str.upper)
            await stack.enter_async_context(member)
            if not seeds:
                seeds = (member.endpoint,)
                await flags.set("color", "blue")
            await wait_until(store.is_ready)
            assert (store.rows, flags["color"]) == (rows, "blue")
        assert await member.call(seeds[0], "upper", "a") == "A"
        await wait_until(
            lambda: member.metrics.value("gossiper_messages_total", kind="heartbeat", direction="received")
        )
        await wait_until(lambda: all(len(store.member.members(alive=True)) == 3 for store in stores))

        for number, store in enumerate(stores):
            rows[number] = store.rows[number] = 1, "not pushed"
        result = await run_nodetool(capsys, "repair", port=seeds[0].rpartition(":")[2])
        assert result.status == 0, result
        assert [store.rows for store in stores] == [rows] * 3


async def test_application_uses_every_service(
    capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    await run_application(capsys)
    assert [record for record in caplog.records if record.exc_info] == []


def read_excluded_services() -> str:
    (block,) = find_code_blocks("metrics.md#Tracing", "sh")
    return subprocess.check_output(["sh", "-c", f"{block}printenv {EXCLUSION_VARIABLE}"], text=True).strip()


@pytest.fixture
def exporter(is_excluded: bool, monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    monkeypatch.setenv(EXCLUSION_VARIABLE, read_excluded_services() if is_excluded else "")
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    instrumentors = [getattr(instrumentation, f"GrpcAioInstrumentor{side}")() for side in ("Client", "Server")]
    for instrumentor in instrumentors:
        instrumentor.instrument(tracer_provider=provider)
    yield exporter
    for instrumentor in instrumentors:
        instrumentor.uninstrument()


@pytest.mark.parametrize("is_excluded", [False, True])
async def test_guide_excludes_all_spans_of_a_member(
    is_excluded: bool, exporter: InMemorySpanExporter, capsys: pytest.CaptureFixture[str]
) -> None:
    await run_application(capsys)
    assert bool(exporter.get_finished_spans()) is not is_excluded


def test_guide_names_every_service_of_the_libraries() -> None:
    services = {
        f"{package}.{name}"
        for library in ("gossiper", "antientropy")
        for path in (ROOT / "proto" / library).rglob("*.proto")
        for package in re.findall(r"(?m)^package (\S+);", path.read_text())
        for name in re.findall(r"(?m)^service (\w+)", path.read_text())
    }
    assert set(read_excluded_services().split(",")) == services
