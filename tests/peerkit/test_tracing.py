"""Tests for the spans that a node exports when OpenTelemetry is configured."""

from pathlib import Path
from typing import Any

import grpc
import pytest
from certificates import open_raw_channel
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from antientropy.repair.models import RepairOptions
from gossiper_tools.kvstore import KvStoreConfig, KvStoreNode
from gossiper_tools.kvstore.v1 import kvstore_pb2, kvstore_pb2_grpc

TRACE_ID = "0af7651916cd43dd8448eb211c80319c"
TIMEOUT_SECONDS = 20


async def test_client_requests_and_repairs_create_spans(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)  # The global provider can be set only once.
    listeners: Any = dict.fromkeys(("listen", "listen_clients"), "127.0.0.1:0")
    config = KvStoreConfig(data_dir=tmp_path, replication_factor=1, repair_period_seconds=0, **listeners)
    async with (
        KvStoreNode(config) as node,
        open_raw_channel(node.addresses.clients, node.gossiper.credentials) as channel,
    ):
        stub = kvstore_pb2_grpc.KeyValueServiceStub(channel)
        trace_metadata = (("traceparent", f"00-{TRACE_ID}-b7ad6b7169203331-01"),)
        request = kvstore_pb2.WriteRequest(mutations=[kvstore_pb2.Mutation(key=b"city", value=b"Paris")])
        await stub.Write(request, metadata=trace_metadata, timeout=TIMEOUT_SECONDS)
        _ = [chunk async for chunk in stub.Scan(kvstore_pb2.ScanRequest(), timeout=TIMEOUT_SECONDS)]
        with pytest.raises(grpc.aio.AioRpcError):
            await stub.Write(kvstore_pb2.WriteRequest(), timeout=TIMEOUT_SECONDS)
        _ = [update async for update in node.sharded.engine.repair("kv", RepairOptions())]
    spans = exporter.get_finished_spans()
    write, scan, rejected_write = [span for span in spans if span.name.startswith("kvstore")]
    assert (write.name, f"{write.context.trace_id:032x}", write.status.is_ok) == ("kvstore Write", TRACE_ID, True)
    assert scan.name == "kvstore Scan"
    assert not rejected_write.status.is_ok
    (repair,) = [dict(span.attributes or {}) for span in spans if span.name == "repair"]
    assert (repair["keyspace"], repair["outcome"], repair["rows_moved"]) == ("kv", "completed", 0)
