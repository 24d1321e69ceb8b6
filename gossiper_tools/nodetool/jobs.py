"""The ``jobs`` command, which shows the leader of each role and the runs of its job."""

from typing import Final

import click

from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import format_table, message_to_dict
from gossiper_tools.nodetool.repair_report import format_age, format_due_time, format_rough_duration
lazy from gossiper.v1.admin_pb2 import JobView

_TITLES: Final = ("Role", "Leader", "Last run", "Outcome", "Attempt", "Next run", "Overdue")


def _format_cells(job: JobView, now: float) -> list[str]:
    return [
        job.role,
        job.leader or "(none)",
        format_age(job.started_at, now) if job.started_at else "-",
        job.outcome or "-",
        str(job.attempt or "-"),
        format_due_time(job.next_run_at, now) if job.next_run_at else "-",
        format_rough_duration(job.overdue_seconds) if job.overdue_seconds else "-",
    ]


@node_command("nodetool jobs", "nodetool jobs --output json | jq '.jobs[] | select(.overdue_seconds > 60)'")
def jobs(options: Options) -> None:
    """Show each role's leader, last run and next run.

    Any member knows all roles of its cluster, whether or not it has the jobs. A periodic job is overdue from the time
    at which it was first due until it succeeds, except during a punctual first attempt.
    """
    with connect(options) as node:
        response = node.query("ListJobs")
        node_info = node.query("GetNodeInfo")
    if not node_info.gossip_active:
        click.echo("nodetool: gossip is off on this node, so these values are stale (see 'nodetool status')", err=True)
    rows = [_format_cells(job, response.now) for job in response.jobs]
    text = "\n".join(format_table([_TITLES, *rows])) if rows else "No member is a candidate for a role."
    options.show({"jobs": [message_to_dict(job) for job in response.jobs]}, text)
