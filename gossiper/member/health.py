"""Decides whether a member is serving. Only this module publishes that, and it runs on the protocol's event loop.

The first of these reasons applies, and each is cleared only by its own source:

1. The member is on standby.
2. It has joined, and an attachment is still catching up. Before the join, no other member could serve in its place.
3. The watchdog has found a stall.
4. The application has reported that it cannot serve.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from gossiper.core.model.application_states import STANDBY_REASON
from gossiper.core.model.effects import HealthChangeRequested
from gossiper.errors import GossipError


class Health:
    """The reasons why a member is not serving.

    Attributes:
        is_on_standby: True while the member has attachments that are not all running, or if it was started on standby.
        preparations: A description of each task that withholds readiness.
    """

    def __init__(self, execute: Callable[[HealthChangeRequested], None], has_joined: Callable[[], bool]) -> None:
        self._execute, self._has_joined = execute, has_joined
        self.is_on_standby = False
        self.preparations: list[str] = []
        self._stall_reason = ""
        self._reported = HealthChangeRequested(serving=True, reason="")

    def report(self, reported: HealthChangeRequested) -> None:
        """Publish the application's own health, unless an earlier reason applies."""
        reason = self._stall_reason
        if self.is_on_standby:
            reason = STANDBY_REASON
        elif self.preparations and self._has_joined():
            reason = self.preparations[0]
        self._execute(HealthChangeRequested(serving=False, reason=reason) if reason else reported)
        self._reported = reported

    def set_standby(self, *, is_on_standby: bool) -> None:
        """Enter or leave standby."""
        self.is_on_standby = is_on_standby
        self.publish()

    def set_stall(self, reason: str) -> None:
        """Record the watchdog's description of a stall, which is empty if there is none."""
        if reason != self._stall_reason:
            self._stall_reason = reason
            self.publish()

    def publish(self) -> None:
        """Publish the current health, unless gossip has ended or the node is leaving."""
        with suppress(GossipError):
            self.report(self._reported)
