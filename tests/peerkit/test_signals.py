"""Tests that an exception from a signal handler blocks neither a channel nor the reloading of certificates."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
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
        for _ in range(scale_for_soak(40)):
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
def test_channel_serves_other_threads_after_interrupted_calls(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    handlers: Any = {"Echo": grpc.unary_unary_rpc_method_handler(lambda request, _: request)}
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool, [grpc.method_handlers_generic_handler("test", handlers)])
        port = server.add_secure_port("127.0.0.1:0", CertificateTls(ca.issue("node")).server_credentials())
        server.start()
        tls = CertificateTls(ca.issue("client", "client"))
        with send_signals() as interrupter:
            for _ in range(scale_for_soak(20)):
                channel = open_blocking_channel(f"127.0.0.1:{port}", tls, [])
                method: Any = channel.unary_unary("/test/Echo")
                call = partial(method, b"echo", timeout=20)
                for _ in range(20):
                    interrupter.interrupt(call, within_seconds=0.0005, signals_max=1)
                    interrupter.forget_errors()  # gRPC holds a global lock in a generator.
                    assert call_in_thread(call) == b"echo"
                call_in_thread(channel.close)
        server.stop(None).wait()
