"""Tests that an exception from a signal handler blocks neither a channel nor the reloading of certificates."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import pytest
from certificates import Authority
from effort import scale_for_soak
from interrupts import call_in_thread, send_signals

from peerkit.rpc.blocking_channel import open_blocking_channel
from peerkit.signals import call_with_lock
from peerkit.tls import certificates
from peerkit.tls.certificates import CertificateTls

ADDRESS = "127.0.0.1:0"


def test_lock_is_released_wherever_the_signal_arrives() -> None:
    lock, gate = threading.Lock(), threading.Lock()
    with send_signals() as interrupter:
        for _ in range(scale_for_soak(3_000)):
            interrupter.interrupt(lambda: call_with_lock(lock, list, gate=gate), within_seconds=0.00003)
            assert not lock.locked()
            assert not gate.locked()


def test_lock_of_another_holder_is_not_released() -> None:
    lock = threading.Lock()
    with lock:
        assert call_with_lock(lock, Mock(side_effect=AssertionError), timeout_seconds=0) is None
        assert lock.locked()


@pytest.fixture
def ca(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Authority:
    monkeypatch.setattr(certificates, "_RELOAD_INTERVAL_SECONDS", 0)
    return Authority(tmp_path)


@pytest.mark.slow
def test_certificate_is_reloaded_after_interrupted_checks(ca: Authority) -> None:
    tls = CertificateTls(directory := ca.issue("node"))
    with send_signals() as interrupter:
        for _ in range(scale_for_soak(20, factor=8)):
            ca.issue("node")
            for _ in range(50):
                interrupter.interrupt(lambda: tls.material, within_seconds=0.0003)
            assert call_in_thread(lambda: tls.material).chain == (directory / "tls.crt").read_bytes()


def test_files_are_read_again_after_a_time_limit_has_interrupted_the_read(ca: Authority) -> None:
    tls = CertificateTls(directory := ca.issue("node"))
    ca.issue("node")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "read_bytes", Mock(side_effect=TimeoutError))
        assert tls.has_rejected_files
    assert tls.material.chain == (directory / "tls.crt").read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("has_tls", [True, False])
def test_channel_serves_other_threads_and_closes_after_interrupted_calls(has_tls: bool, tmp_path: Path) -> None:
    ca, peers = Authority(tmp_path), set()

    def echo(request: bytes, context: Any) -> bytes:
        peers.add(context.peer())
        return request

    handlers: Any = {
        "Echo": grpc.unary_unary_rpc_method_handler(echo),
        "Repeat": grpc.unary_stream_rpc_method_handler(lambda request, _: iter([request] * 2)),
    }
    with ThreadPoolExecutor(2) as pool, ExitStack() as stack:
        server = grpc.server(pool, [grpc.method_handlers_generic_handler("test", handlers)])
        credentials = CertificateTls(ca.issue("node")).server_credentials()
        port = server.add_secure_port(ADDRESS, credentials) if has_tls else server.add_insecure_port(ADDRESS)
        server.start()
        stack.callback(lambda: server.stop(None).wait())
        tls = CertificateTls(ca.issue("client", "client")) if has_tls else None
        channel: Any = open_blocking_channel(f"127.0.0.1:{port}", tls, [])
        calls = (
            lambda: [channel.unary_unary("/test/Echo")(b"x", timeout=20)] * 2,
            lambda: list(channel.unary_stream("/test/Repeat")(b"x", timeout=20)),
        )
        with send_signals() as interrupter:
            for call in calls * scale_for_soak(250, factor=8):
                interrupter.interrupt(call, within_seconds=0.001)
                assert call_in_thread(call) == [b"x"] * 2
        call_in_thread(channel.close)
    assert len(peers) == 1
