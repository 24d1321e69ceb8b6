"""Tests that the stored results can be reported, and that an incomplete run publishes nothing."""

import json
import re
import sys
from importlib import import_module
from pathlib import Path

import pytest

from benchmarks import __main__ as runner
from benchmarks import report
from benchmarks.support.common import RESULTS, ROOT, Json
from benchmarks.support.plots import LIBRARY_COLORS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", runner.NAMES)
def test_name_selects_a_program(name: str) -> None:
    module = import_module(runner.find_module(name).replace("benchmarks.peers", "benchmarks.peers.__main__"))
    assert callable(module.main)


def test_stored_results_can_be_rendered(tmp_path: Path) -> None:
    results = json.loads(RESULTS.read_text())
    assert report.build_sections(results)
    report.draw_plots(results, tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {path.name for path in report.PLOTS.iterdir()}
    for directory in tmp_path, report.PLOTS:
        colors = find_legend_colors(directory)
        assert all(len(colors[library]) == 1 for library in LIBRARY_COLORS), colors
        assert len(set.union(*(colors[library] for library in LIBRARY_COLORS))) == len(LIBRARY_COLORS), colors


@pytest.mark.parametrize("document", report.DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_document_has_the_stored_results(document: Path) -> None:
    text, sections = document.read_text(), report.build_sections(json.loads(RESULTS.read_text()))
    assert "<!-- end -->" in text
    assert text == report.replace_sections(text, sections), "run python -m benchmarks.report"


def test_overview_names_the_commit_of_each_of_its_benchmarks() -> None:
    names = report.OVERVIEW_BENCHMARKS
    results = {name: result for name, result in json.loads(RESULTS.read_text()).items() if name in names}
    for name, result in results.items():
        result["environment"]["commit"] = name
    assert sorted(re.findall(r"commit (\w+)", report.build_overview(results))) == sorted(names)


@pytest.mark.parametrize(
    ("memory_mb", "expected"),
    [
        ({"gossiper, secret": 1, "gossiper": 10, "a": 40, "b": 25}, ["10 MB", "25 MB (b)", "wins, 2.5 times"]),
        ({"gossiper": 60, "a": 5, "b": 90}, ["60 MB", "5 MB (a)", "**loses**, 12 times"]),
        ({"gossiper": 60, "a": 0}, ["60 MB", "0 MB (a)", "**loses**"]),
        ({"gossiper": 60, "a": 61}, ["60 MB", "61 MB (a)", "tie"]),
    ],
)
def test_overview_computes_the_best_peer_and_the_verdict(memory_mb: dict[str, int], expected: list[str]) -> None:
    results = json.loads(RESULTS.read_text())
    member = results["processes"]["members"][0]
    results["processes"]["members"] = [member | {"title": name, "memory_mb": mb} for name, mb in memory_mb.items()]
    (row,) = (line for line in report.build_overview(results).splitlines() if "Memory" in line)
    assert row.strip("| ").split(" | ")[1:4] == expected


def find_legend_colors(directory: Path) -> dict[str, set[str]]:
    """Return the colors of the legend entries in all plots, by the first word of their labels."""
    colors: dict[str, set[str]] = {}
    for path in directory.iterdir():
        legend = path.read_text().partition('id="legend_1"')[2]
        for color, word in re.findall(r'(?s)id="line2d_.*?stroke: (#\w+).*?<text[^>]*>(\w+)', legend):
            colors.setdefault(word, set()).add(color)
    return colors


class FakeRun:
    """A run of ``--write`` whose benchmarks return the stored results immediately."""

    def __init__(self, results: Path) -> None:
        self.results = results
        self.commit = "0123456789"
        self.overrides: dict[str, Json] = {}
        self.calls: list[str] = []

    def run_benchmark(self, name: str) -> Json:
        self.calls.append(name)
        return {"skipped": [], "environment": {"commit": self.commit}} | self.overrides.get(name, {})


@pytest.fixture
def fake_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeRun:
    run = FakeRun(tmp_path / "results.json")
    monkeypatch.setattr(sys, "argv", ["benchmarks", "--write"])
    monkeypatch.setattr(runner, "ROOT", tmp_path)
    monkeypatch.setattr(runner, "run_benchmark", run.run_benchmark)
    monkeypatch.setattr(runner, "collect_environment", lambda: {"commit": run.commit})
    monkeypatch.setattr(runner, "measure_busy_share", lambda: 0.0)
    monkeypatch.setattr(runner, "RESULTS", run.results)
    monkeypatch.setattr(report, "main", lambda: None)
    return run


@pytest.mark.parametrize("defect", [{"skipped": ["etcd"]}, {"environment": {"commit": "0123456789-dirty"}}])
def test_incomplete_run_writes_nothing_and_can_be_continued(fake_run: FakeRun, defect: Json) -> None:
    fake_run.overrides["store"] = defect
    assert runner.main() == 1
    assert not fake_run.results.exists()
    fake_run.overrides, fake_run.calls = {}, []
    assert runner.main() == 0
    assert fake_run.calls == ["store"]
    assert list(json.loads(fake_run.results.read_text())) == list(runner.NAMES)


def test_results_of_another_commit_are_not_reused(fake_run: FakeRun) -> None:
    assert runner.main() == 0
    fake_run.commit = "abcdefabcd"
    assert runner.main() == 0
    assert sorted(fake_run.calls) == sorted(2 * runner.NAMES)


def test_named_benchmarks_replace_only_their_own_results(fake_run: FakeRun) -> None:
    assert runner.main() == 0
    fake_run.commit, fake_run.calls = "abcdefabcd", []
    sys.argv.append("exchange")
    assert runner.main() == 0
    commits = {
        name: result["environment"]["commit"] for name, result in json.loads(fake_run.results.read_text()).items()
    }
    assert commits == dict.fromkeys(runner.NAMES, "0123456789") | {"exchange": "abcdefabcd"}
    assert fake_run.calls == ["exchange"]


def test_named_benchmarks_are_rejected_if_another_has_no_result(fake_run: FakeRun) -> None:
    sys.argv.append("exchange")
    with pytest.raises(SystemExit):
        runner.main()
    assert not fake_run.calls


def test_real_time_is_not_measured_on_a_busy_machine(fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "measure_busy_share", lambda: 0.5)
    assert runner.main() == 1
    assert set(fake_run.calls) == set(runner.SIMULATED)


def test_uncommitted_changes_are_rejected(fake_run: FakeRun) -> None:
    fake_run.commit += "-dirty"
    with pytest.raises(SystemExit):
        runner.main()
    assert not fake_run.calls
