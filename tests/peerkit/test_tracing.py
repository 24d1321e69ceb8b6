"""Spans of a node in a process that has set up OpenTelemetry."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from antientropy.models import RepairOptions
from gossiper_tools.kvstore import KvStoreConfig, KvStoreNode
from gossiper_tools.kvstore.v1 import kvstore_pb2, kvstore_pb2_grpc
from peerkit.rpc.channels import open_channel

TRACE = "0af7651916cd43dd8448eb211c80319c"
SECONDS_MAX = 20


async def test_requests_of_clients_and_repairs_are_spans(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)  # the global one is set once in a process
    free: Any = dict.fromkeys(("listen_peers", "listen_clients", "listen_admin"), "127.0.0.1:0")
    config = KvStoreConfig(data_dir=tmp_path, replication_factor=1, interval_seconds=0.1, **free)
    async with KvStoreNode(config) as node, open_channel(node.addresses.clients) as channel:
        stub = kvstore_pb2_grpc.KeyValueServiceStub(channel)
        caller = (("traceparent", f"00-{TRACE}-b7ad6b7169203331-01"),)
        city = kvstore_pb2.WriteRequest(mutations=[kvstore_pb2.Mutation(key=b"city", value=b"Paris")])
        await stub.Write(city, metadata=caller, timeout=SECONDS_MAX)
        _ = [chunk async for chunk in stub.Scan(kvstore_pb2.ScanRequest(), timeout=SECONDS_MAX)]
        with pytest.raises(grpc.aio.AioRpcError):
            await stub.Write(kvstore_pb2.WriteRequest(), timeout=SECONDS_MAX)
        _ = [update async for update in node.repair.repair("kv", RepairOptions())]
    spans = exporter.get_finished_spans()
    write, scan, refused = [span for span in spans if span.name.startswith("kvstore")]
    assert (write.name, f"{write.context.trace_id:032x}", write.status.is_ok) == ("kvstore Write", TRACE, True)
    assert scan.name == "kvstore Scan"
    assert not refused.status.is_ok
    (repair,) = [dict(span.attributes or {}) for span in spans if span.name == "repair"]
    assert (repair["keyspace"], repair["outcome"], repair["rows_moved"]) == ("kv", "completed", 0)
