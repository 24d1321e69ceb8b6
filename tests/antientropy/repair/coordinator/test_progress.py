"""Tests the progress that a repair reports."""

from antientropy.repair.coordinator.progress import RepairProgress


def test_progress_does_not_drop_when_a_stream_is_interrupted() -> None:
    progress = RepairProgress("id", lambda: 0.0, trace=False)
    progress.start_streaming_pass(100, 0.5)
    progress.add_rows_streamed(50)
    progress.add_rows_streamed(-50)
    assert (progress.fraction_done, progress.statistics.rows_moved) == (0.25, 0)
    progress.start_streaming_pass(100, 0.75)
    assert progress.fraction_done == 0.25
    progress.add_rows_streamed(50)
    assert progress.fraction_done == 0.5
