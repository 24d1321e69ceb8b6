"""Computes the gauges of a member when its metrics are read."""

from collections.abc import Iterable, Iterator

from gossiper.core.model.messages import Liveness
from gossiper.core.state.hosts import count_by_liveness
from gossiper.errors import NotRunningError
from gossiper.member.protocol.reports import JobReport, build_job_reports
from gossiper.member.protocol.runner import ProtocolRunner
from peerkit.log_queue import get_dropped_count
from peerkit.metrics import Sample


def collect_gauges(runner: ProtocolRunner) -> list[Sample]:
    """Return the current values of the member's gauges. Any thread may call this."""
    try:
        engine = runner.engine
    except NotRunningError:
        return []
    process_samples = [Sample("gossiper_log_records_dropped_total", float(get_dropped_count()))]
    if runner.tls is not None and (seconds_left := runner.tls.seconds_left) is not None:
        process_samples += [
            Sample("gossiper_certificate_seconds_left", seconds_left),
            Sample("gossiper_tls_files_rejected", float(runner.tls.has_rejected_files)),
        ]

    def collect() -> list[Sample]:
        if not runner.is_gossiping:  # The view is frozen, so jobs would seem overdue and peers would stay down.
            return process_samples
        counts = count_by_liveness(engine.state.table, engine.state.peers)
        silences = engine.detection.measure_silences(engine.state.now.monotonic)
        return [
            *process_samples,
            *(
                Sample("gossiper_members", float(counts[liveness]), (("liveness", str(liveness)),))
                for liveness in Liveness
            ),
            Sample("gossiper_local_health_score", float(engine.health.score)),
            Sample("gossiper_monitored", float(sum(silence.has_arrivals for silence in silences.values()))),
            Sample("gossiper_suspects", float(len(engine.state.peers.investigations))),
            *_iterate_job_gauges(build_job_reports(engine, runner.clock())),
        ]

    return runner.access.read(collect)


def _iterate_job_gauges(reports: Iterable[JobReport]) -> Iterator[Sample]:
    """Yield the gauges of each role. An unknown time has no series, because 0 would be shown as the year 1970."""
    for report in reports:
        role = ("role", report.role)
        endpoint = "" if report.leader is None else report.leader.endpoint
        yield Sample("gossiper_job_leader", float(report.leader is not None), (("endpoint", endpoint), role))
        if report.outcome:
            yield Sample("gossiper_job_outcome", 1.0, (("outcome", report.outcome), role))
        if report.started_at is not None:
            yield Sample("gossiper_job_last_run_timestamp_seconds", report.started_at.timestamp(), (role,))
        if report.next_run_at is not None:
            yield Sample("gossiper_job_next_run_timestamp_seconds", report.next_run_at.timestamp(), (role,))
            yield Sample("gossiper_job_overdue_seconds", report.overdue_seconds, (role,))
