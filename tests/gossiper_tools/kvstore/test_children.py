"""Tests the child processes of local clusters."""

import os
import signal
import sys
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path

import pytest

from gossiper_tools.kvstore.devcluster.children import Child, wait_until
from gossiper_tools.kvstore.devcluster.processes import find_program


@pytest.fixture
def child(tmp_path: Path) -> Iterator[Child]:
    child = Child(tmp_path / "child")
    child.spawn(["code"])  # An interactive prompt, which runs until its input is closed.
    wait_until(child.read_log_tail, "the child has not started")
    yield child
    assert child.process is not None
    assert child.process.stdin is not None
    child.process.stdin.close()  # Child.kill would hang after a failure.


def interrupt_call(function: Callable[[], object], position: int) -> bool:
    """Raise ``KeyboardInterrupt`` in ``function``, as a signal would, when its built-in call at ``position`` returns.

    Returns:
        False if the function has finished first.
    """
    positions = count()

    def interrupt(_frame: object, event: str, _argument: object) -> None:
        if event == "c_return" and next(positions) == position:
            raise KeyboardInterrupt

    try:
        sys.setprofile(interrupt)
        function()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
    return False


def test_child_can_be_stopped_wherever_a_signal_has_interrupted_its_parent(child: Child) -> None:
    def watch() -> None:
        assert child.is_running
        child.set_paused(is_paused=False)

    position = 0
    while interrupt_call(watch, position):
        position += 1
    assert position > 0

    child.request_stop()
    wait_until(lambda: not child.is_running, "the exit of the child was not noticed", seconds_max=30)
    assert child.wait() == -signal.SIGTERM


@pytest.mark.parametrize("program", [str(Path(sys.executable).with_name("kvstore")), "kvstore/__main__.py"])
def test_suggested_program_exists_however_the_cluster_was_started(program, monkeypatch) -> None:
    monkeypatch.setattr(sys, "argv", [program, "cluster"])
    assert os.access(find_program(), os.X_OK)
