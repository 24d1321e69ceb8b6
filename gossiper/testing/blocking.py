"""A cluster of blocking gossipers on an in-memory network, for the tests of synchronous programs.

Jobs and callbacks run in real threads, so the cluster runs in real time, with a short gossip interval.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Self

from gossiper import DeliveryError
from gossiper.config import GossipConfig
from gossiper.member.arguments import check_flag
from gossiper.member.gossiper import Gossiper
from gossiper.testing.cluster import ClusterBase

#: The default pause that peers tolerate. All nodes share one thread, so none of them can pause alone.
ACCEPTABLE_PAUSE_SECONDS: Final = 0.5
#: The lower bound of the default timeout, which leaves room for a busy test machine.
DEFAULT_TIMEOUT_SECONDS_MIN: Final = 20.0


class BlockingCluster(ClusterBase[Gossiper]):
    """A cluster of real :class:`~gossiper.Gossiper` objects on an in-memory network, for tests without asyncio.

    It has blocking versions of the methods of :class:`MemoryCluster`, opens no sockets, and runs in real time. Use it
    as a context manager, or call :meth:`close` when you are done.

    Args:
        seed: The random seed that determines peer selection and host ids. Thread timing still varies between runs.
        interval_seconds: The default gossip interval of the nodes, in seconds.
        cluster_name: The cluster name of all nodes.
        **config: Additional :class:`~gossiper.GossipConfig` settings for all nodes. ``acceptable_pause_seconds``
            defaults to 0.5, so that a partition is detected quickly.

    Example:
        >>> from gossiper.testing import BlockingCluster
        >>> with BlockingCluster() as cluster:
        ...     first, second = cluster.start_node(), cluster.start_node()
        ...     cluster.converged()
        ...     cluster.kill(second)
        ...     cluster.converged()
        ...     [view.alive for view in first.members()]
        [True, False]
    """

    _node_type = Gossiper

    def __init__(
        self, *, seed: int = 0, interval_seconds: float = 0.05, cluster_name: str = "test", **config: Any
    ) -> None:
        config = {"acceptable_pause_seconds": ACCEPTABLE_PAUSE_SECONDS, **config}
        super().__init__(seed, interval_seconds, cluster_name, config)
        self._default_timeout_seconds = max(self._default_timeout_seconds, DEFAULT_TIMEOUT_SECONDS_MIN)
        self._start_lock = threading.Lock()
        """Serializes starts, so that two threads are not given the same endpoint."""

    def __enter__(self) -> Self:
        """Return the cluster, which has no nodes yet."""
        return self

    def __exit__(self, *_: object) -> None:
        """Stop all nodes."""
        self.close()

    def start_node(
        self,
        endpoint: str | None = None,
        *,
        setup: Callable[[Gossiper], object] | None = None,
        wait: bool = True,
        **config_changes: Any,
    ) -> Gossiper:
        """Start a new node.

        Args:
            endpoint: The ``host:port`` to listen on and advertise in the in-memory network. The default is the first
                unused endpoint of 10.0.0.1:7000, 10.0.0.2:7000 and so on.
            setup: A function that receives the gossiper before it starts, for example to create its attachments.
                :meth:`restart` calls it again with the new gossiper.
            wait: Whether to wait until the node has joined, as ``wait_joined()`` does.
            **config_changes: :class:`~gossiper.GossipConfig` settings that override those of the cluster.

        Returns:
            The running gossiper.

        Raises:
            ConfigError: The settings are invalid.
            LocalStateError: The endpoint is in use.
            JoinError: The cluster rejected the node, or the node could not reach any member.
            LifecycleError: The cluster has been closed.
        """
        check_flag("wait", wait)
        with self._start_lock:
            return self._start(*self._configure_node(endpoint, config_changes), setup, wait=wait)

    def stop(self, gossiper: Gossiper) -> None:
        """Stop a node gracefully, so that it announces its shutdown to the other nodes.

        Args:
            gossiper: The node to stop.
        """
        self._untrack(gossiper)
        gossiper.stop()

    def kill(self, gossiper: Gossiper) -> None:
        """Terminate a node without notifying its peers. Its identity remains on disk.

        Its tenures and subscriptions end. A thread cannot be killed, so a job that is running is not interrupted.

        Args:
            gossiper: The node to kill.
        """
        self._untrack(gossiper)
        gossiper.abort()
        gossiper.stop()  # Wait for the threads of its jobs, and remove its exit handler.

    def restart(self, gossiper: Gossiper, *, wait: bool = True, **config_changes: Any) -> Gossiper:
        """Restart a stopped or killed node with the same identity.

        Args:
            gossiper: The node that was stopped or killed.
            wait: Whether to wait until the node has joined, as ``wait_joined()`` does.
            **config_changes: :class:`~gossiper.GossipConfig` settings to change, such as a new ``listen`` endpoint.

        Returns:
            A new, running gossiper with only what ``setup`` adds. The old object remains stopped.

        Raises:
            ConfigError: The changed settings are invalid.
            LocalStateError: The node is still running.
            JoinError: The cluster rejected the node, or the node could not reach any member.
            LifecycleError: The cluster has been closed.
        """
        check_flag("wait", wait)
        with self._start_lock:
            return self._start(
                *self._configure_restart(gossiper, config_changes), self._setups.get(gossiper), wait=wait
            )

    def close(self) -> None:
        """Heal the network, stop all nodes and delete their identities.

        No node can be started afterward. This method is idempotent.

        Raises:
            ExceptionGroup: Some nodes failed to stop. All other nodes were stopped.
        """
        with self._start_lock:
            self._closed = True
        self.heal()
        errors: list[Exception] = []
        while self._nodes:
            try:
                with suppress(DeliveryError):  # the test may have ended during a partition
                    self._nodes.popitem()[1].stop()
            except Exception as error:  # noqa: BLE001 - the remaining nodes must still be stopped
                errors.append(error)
        self._finish_closing(errors)

    def wait_until(
        self,
        condition: Callable[[], object],
        timeout_seconds: float | None = None,
        *,
        description: str = "the condition",
    ) -> None:
        """Wait until a condition is true, polling it five times per gossip interval in the calling thread.

        Args:
            condition: A function that returns a true value when the wait is over.
            timeout_seconds: The maximum time to wait, in seconds. The default is 60 intervals, and at least 20 seconds.
            description: A description of the condition for the error message.

        Raises:
            TimeoutError: The timeout expired. The message includes each node's view of the cluster.
        """
        self._wait(self._describe_condition(condition, description), timeout_seconds)

    def converged(self, *gossipers: Gossiper, timeout_seconds: float | None = None) -> None:
        """Wait until each of the nodes considers all of them alive, and no others, and has their latest values.

        Args:
            *gossipers: The nodes to check. The default is all nodes that are still gossiping.
            timeout_seconds: The maximum time to wait, in seconds. The default is 60 intervals, and at least 20 seconds.

        Raises:
            TimeoutError: The timeout expired. The message lists the remaining differences.
        """
        self._wait(lambda: self.differences(*gossipers), timeout_seconds)

    def _start(
        self, config: GossipConfig, endpoint: str, setup: Callable[[Gossiper], object] | None, *, wait: bool
    ) -> Gossiper:
        with self._create_node(config, endpoint, setup) as gossiper:
            gossiper.start()
            try:
                if wait:
                    gossiper.wait_joined()
            except BaseException:
                gossiper.stop()
                raise
        return gossiper

    def _wait(self, list_problems: Callable[[], list[str]], timeout_seconds: float | None) -> None:
        for seconds in self._poll(list_problems, timeout_seconds, time.monotonic):
            time.sleep(seconds)
