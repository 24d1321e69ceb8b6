"""Tests for building settings from files: the accepted values, and the reporting of all problems together."""

import re
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peerkit.settings import SettingsError, build, read_toml


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    name: str
    limit: int = 7
    ratio: float = 0.5
    loud: bool = False
    data_dir: Path | None = None
    seeds: tuple[str, ...] = ()
    pause_seconds: float | None = None
    states: tuple[tuple[str, str], ...] = field(default=())

    def __post_init__(self) -> None:
        problems = []
        if not self.name:
            problems.append("name: must not be empty")
        if self.limit < 1:
            problems.append(f"limit: must be at least 1, got {self.limit}")
        if problems:
            raise SettingsError(problems)


def collect_problems(values: dict[str, object]) -> list[str]:
    with pytest.raises(SettingsError) as caught:
        build(Sample, values, source="node.toml")
    return caught.value.problems


def assert_problems(problems: list[str], *patterns: str) -> None:
    """Assert that the start of each problem message matches the corresponding pattern."""
    for problem, pattern in zip(problems, patterns, strict=True):
        assert re.match(pattern, problem), problem


def test_every_supported_type_is_converted() -> None:
    sample = build(
        Sample,
        {
            "name": "a",
            "limit": 3,
            "ratio": 2,
            "loud": True,
            "data_dir": "data",
            "seeds": ["x:1", "y:2"],
            "pause_seconds": 1.5,
            "states": {"role": "db"},
        },
        source="node.toml",
        base_dir=Path("etc"),
    )
    assert sample == Sample(
        name="a",
        limit=3,
        ratio=2.0,
        loud=True,
        data_dir=Path("etc/data"),
        seeds=("x:1", "y:2"),
        pause_seconds=1.5,
        states=(("role", "db"),),
    )
    assert isinstance(sample.ratio, float)


def test_defaults_apply_and_none_is_accepted_only_for_optional_fields() -> None:
    assert build(Sample, {"name": "a", "data_dir": None}, source="s") == Sample(name="a")
    assert_problems(collect_problems({"name": None}), "node.toml: name: .*string.*None")


def test_absolute_paths_and_path_objects_ignore_the_base_directory(tmp_path: Path) -> None:
    absolute = build(Sample, {"name": "a", "data_dir": str(tmp_path)}, source="s", base_dir=Path("etc"))
    assert absolute.data_dir == tmp_path
    given_as_path = build(Sample, {"name": "a", "data_dir": Path("here")}, source="s", base_dir=Path("etc"))
    assert given_as_path.data_dir == Path("here")


def test_all_problems_are_reported_with_key_and_expected_value() -> None:
    problems = collect_problems(
        {
            "name": "",
            "limitt": 1,
            "zzz": 1,
            "limit": 0,
            "ratio": "fast",
            "loud": 1,
            "data_dir": "",
            "seeds": "x:1",
            "pause_seconds": True,
            "states": {"role": 1},
        }
    )
    assert_problems(
        problems,
        r"node.toml: limitt: unknown.* limit\?",
        "node.toml: zzz: unknown.* data_dir, limit, loud, name, pause_seconds, ratio, seeds, states",
        "node.toml: ratio: .*number.*'fast'",
        "node.toml: loud: .*true or false.* 1",
        "node.toml: data_dir: .*path.*''",
        "node.toml: seeds: .*list.*'x:1'",
        "node.toml: pause_seconds: .*number.*true",
        "node.toml: states: .*mapping.*{'role': 1}",
        "node.toml: name: .*empty",
        "node.toml: limit: .*at least 1",
    )
    assert_problems(
        collect_problems({"limit": 0}), "node.toml: name: .*required.*string", "node.toml: limit: .*at least 1"
    )


@pytest.mark.parametrize(
    ("key", "is_typo"),
    [("pause_second", True), ("puase_seconds", True), ("gc_grace_seconds", False), ("rating", False)],
)
def test_only_a_typo_gets_a_suggestion(key: str, is_typo: bool) -> None:
    (problem,) = collect_problems({"name": "a", key: 1})
    lists_all_keys = "data_dir" in problem
    assert "pause_seconds" in problem
    assert lists_all_keys != is_typo


@pytest.mark.parametrize("value", [float("nan"), float("inf"), 10**400])
def test_non_finite_number_is_rejected(value: float) -> None:
    (problem,) = collect_problems({"name": "a", "ratio": value})
    assert re.match(r"node\.toml: ratio: .*number", problem)
    assert len(problem) < 120


def test_integer_field_rejects_floats_and_booleans() -> None:
    assert_problems(collect_problems({"name": "a", "limit": 1.0}), r"node.toml: limit: .*integer.*1\.0")
    assert_problems(collect_problems({"name": "a", "limit": True}), "node.toml: limit: .*integer.*true")


def test_problem_names_the_origin_of_a_key_instead_of_the_source() -> None:
    with pytest.raises(SettingsError) as caught:
        build(Sample, {"name": "", "limit": "x"}, source="node.toml", origins={"name": "--name", "limit": "--limit"})
    assert_problems(caught.value.problems, "--limit: .*integer.*'x'", "--name: .*empty")


def test_unreadable_file_is_reported_with_its_path(tmp_path: Path) -> None:
    for path, reason in ((tmp_path / "none.toml", "No such file or directory"), (tmp_path, "Is a directory")):
        with pytest.raises(SettingsError) as caught:
            read_toml(path)
        assert_problems(caught.value.problems, f"{re.escape(str(path))}: .*{reason}")


def test_invalid_toml_is_reported_with_its_line_number(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text("a = 1\nb = = 2\n")
    with pytest.raises(SettingsError, match=r"\b2\b"):
        read_toml(file)
    file.write_bytes(b'a = "\xff"\n')
    with pytest.raises(SettingsError, match="utf-8"):
        read_toml(file)


@given(st.dictionaries(st.text(max_size=12), st.none() | st.booleans() | st.integers() | st.floats() | st.text()))
def test_arbitrary_values_produce_an_instance_or_a_settings_error(values: dict[str, object]) -> None:
    problems = ["s: "]
    try:
        sample = build(Sample, {"name": "a"} | values, source="s")
    except SettingsError as error:
        problems = error.problems
    else:
        assert isinstance(sample, Sample)
    assert problems
    assert all(problem.startswith("s: ") and "\n" not in problem for problem in problems)


def test_annotations_are_resolved_only_once() -> None:
    expected = build(Sample, {"name": "a"}, source="s")
    with patch("typing.get_type_hints", side_effect=AssertionError):
        assert build(Sample, {"name": "a"}, source="s") == expected
