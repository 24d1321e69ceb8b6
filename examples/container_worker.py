"""Runs a job that reads the flags of container_web.py. This is the worker container of deploy/application.yaml."""

from antientropy import SharedMap
from gossiper import Gossiper, Run
from gossiper.web import WebListener, WebPage

g = Gossiper("shop")
flags = SharedMap(g, "flags")


def write_report(run: Run) -> None:
    print(f"report for {run.period}: {len(flags)} flags", flush=True)


g.run_periodically("report", write_report, interval_seconds=10)
WebListener(WebPage(g), "0.0.0.0:7300")  # Serves /readyz, /metrics and the status page.
g.run_until_signal()
