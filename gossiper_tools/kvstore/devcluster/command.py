"""What ``kvstore cluster`` does: a cluster in the foreground, with a page in the browser."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from gossiper_tools.kvstore.config import ADMIN_PORT, CLIENTS_PORT, PEERS_PORT, WEB_PORT
from gossiper_tools.kvstore.devcluster.children import ChildError
from gossiper_tools.kvstore.devcluster.page import ClusterPage
from gossiper_tools.kvstore.devcluster.processes import (
    LISTENERS,
    LocalNode,
    call_until_signal,
    give_certificates,
    start_cluster,
    stop_cluster,
)
from peerkit.http import WebListener
from peerkit.rpc.channels import ListenError

_WATCH_SECONDS: Final = 0.1


def run_cluster(
    *, nodes: int, data_dir: Path, base_port: int | None, as_json: bool, secure: bool, **settings: object
) -> int:
    """Run a cluster in the foreground until Ctrl-C; returns the exit status.

    Args:
        nodes: how many.
        data_dir: has a directory for each node.
        base_port: see ``kvstore cluster --help``.
        as_json: print the addresses as JSON.
        secure: with TLS.
        settings: see :class:`LocalNode`.

    Raises:
        ChildError: a node runs already, or did not start; the others have been stopped.
    """
    cluster = [
        LocalNode(data_dir / f"node{number}", ports=_ports(number, base_port), listen_web="0", **settings)
        for number in range(1, nodes + 1)
    ]

    def work() -> int:
        for node in cluster:
            node.check_unused()
        if secure:
            give_certificates(cluster, data_dir / "tls", str(settings["cluster_name"]))
        start_cluster(cluster)
        page = ClusterPage(cluster)
        address = f"http://{_listen(page, base_port).address}/"
        _print_addresses(cluster, data_dir, address, as_json=as_json)
        threading.Thread(target=_take_orders, args=(page,), daemon=True).start()
        return _watch(cluster)

    try:
        return call_until_signal(work)
    except KeyboardInterrupt:
        click.echo("stopping all nodes", err=True)
        return 0
    finally:
        stop_cluster(cluster)


def _ports(number: int, base_port: int | None) -> tuple[int, ...]:
    """Of peers, clients and admin; empty: free ones."""
    if base_port == 0:
        return ()
    offset = number - 1
    if base_port is None:
        return PEERS_PORT + offset, CLIENTS_PORT + offset, ADMIN_PORT + offset
    return base_port + offset, base_port + 100 + offset, base_port + 200 + offset


def _watch(nodes: Sequence[LocalNode]) -> int:
    """Report nodes that end, until none is left."""
    running = list(nodes)
    while running:
        ended = [node for node in running if not node.is_running]
        running = [node for node in nodes if node.is_running]
        for node in ended:
            click.echo(f"{node.name} {_end_of(node.wait())}; its log is {node.log_path}", err=True)
            if running:
                click.echo(f"start it again on the page, or type: start {node.name}", err=True)
        time.sleep(_WATCH_SECONDS)
    click.echo("no node is left", err=True)
    return 1


def _listen(page: ClusterPage, base_port: int | None) -> WebListener:
    """Serve the page at its usual port, or at a free one where that is taken."""
    port = WEB_PORT if base_port is None else base_port and base_port + 300
    try:
        return WebListener(page, str(port))
    except ListenError:
        return WebListener(page, "0")


def _take_orders(page: ClusterPage) -> None:
    """Do what is typed, such as ``kill node2``."""
    if sys.stdin is None:
        return
    # Not through ``sys.stdin``, whose lock a thread that still reads would hold at the end.
    with open(sys.stdin.fileno(), closefd=False) as orders:
        for line in orders:
            action, _, name = line.strip().rpartition(" ")
            try:
                if line.strip():
                    page.act(name, action)
                    if action != "kill":  # that is reported when it has ended
                        missed = "; `nodetool repair` brings it what it has missed" if action == "start" else ""
                        click.echo(f"done{missed}; next you can {' or '.join(page.actions(name))} it", err=True)
            except (ValueError, ChildError, OSError) as error:
                click.echo(str(error), err=True)


def _end_of(status: int) -> str:
    return f"was ended by {signal.Signals(-status).name}" if status < 0 else f"ended with status {status}"


def _print_addresses(nodes: Sequence[LocalNode], data_dir: Path, page: str, *, as_json: bool) -> None:
    first = nodes[0]
    if as_json:
        names = ("peers", "clients", "admin", "pid")
        entries = [{"name": node.name, **{name: node.ready[name] for name in names}} for node in nodes]
        click.echo(json.dumps({"cluster_name": first.ready["cluster_name"], "page": page, "nodes": entries}))
        return
    click.echo(f"Cluster {first.ready['cluster_name']!r}: {len(nodes)} nodes, data in {data_dir}\n")
    for name, peers, clients, admin in (("node", *LISTENERS), *((n.name, n.peers, n.clients, n.admin) for n in nodes)):
        click.echo(f"  {name:<8}{peers:<18}{clients:<18}{admin}")
    node_option = "" if first.clients.endswith(f":{CLIENTS_PORT}") else f" --node {first.clients}"
    tls_line = (
        "" if first.client_tls is None else f"  export KVSTORE_TLS={shlex.quote(str(first.client_tls.absolute()))}\n"
    )
    port_option = "" if first.admin == str(ADMIN_PORT) else f" -p {first.admin}"
    # `make cluster` uses an environment that the other terminal does not know.
    folder = "" if shutil.which("kvstore") else f"{Path(sys.argv[0]).parent}/"
    click.echo(
        f"\nSee it in a browser, and kill, pause and cut off nodes there:\n  {page}\n"
        f"\nOr type that here: kill node2, pause node2, cut off node2, start node2\n"
        f"\nTalk to it from another terminal:\n{tls_line}"
        f"  {folder}kvstore put city Paris{node_option}\n"
        f"  {folder}kvstore get city{node_option}\n"
        f"  {folder}nodetool{port_option} status\n"
        f"  {folder}nodetool{port_option} why {nodes[:2][-1].peers}\n"
        f"  {folder}nodetool{port_option} repair\n"
        "\nCtrl-C stops all nodes; without --data their rows are deleted then."
    )
    has_screen = sys.platform == "darwin" or os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY")
    if has_screen and sys.stdout.isatty():
        click.launch(page)
