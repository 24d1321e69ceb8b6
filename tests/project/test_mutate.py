"""Tests for the target table and the mutant generator of `make mutate`."""

import pytest

from scripts.mutate import ROOT, TARGETS, list_test_files
from scripts.mutation.mutants import generate_mutants, sample_mutants
from scripts.mutation.runner import _walk_functions

pytestmark = pytest.mark.slow

SOURCE = """\
LIMIT = 3

@dataclass(frozen=True)
class Range:
    end: Literal[7] = 5

    @property
    def is_valid(self) -> bool:
        if self.end < LIMIT and self.start:
            raise RangeError("too_short", f"the range ends at {self.end - 1}")
        _log.info("checked %s", self)
"""


@pytest.mark.parametrize("name", TARGETS)
def test_target_paths_exist(name: str) -> None:
    for path in (TARGETS[name][0], *list_test_files(name)):
        assert (ROOT / path).is_file(), path


def test_constants_fields_properties_and_reason_codes_are_mutated() -> None:
    sources = {mutant.apply(SOURCE) for mutant in generate_mutants(SOURCE) if not mutant.is_wording}
    changes = [("= 3", "= 4"), ("= 5", "= 6"), ("<", "<="), ("too_short", "TOO_SHORT")]
    changes.append(("self.end < LIMIT and self.start", "(self.start)"))
    assert {SOURCE.replace(old, new) for old, new in changes} <= sources


def test_annotations_and_wording_are_excluded() -> None:
    for mutant in generate_mutants(SOURCE):
        source = mutant.apply(SOURCE)
        assert "Literal[7]" in source
        if mutant.operator != "call.removal":
            assert mutant.is_wording == ("{self.end - 1}" not in source or '.info("checked %s", self)' not in source)


def test_the_seed_determines_the_sample() -> None:
    first, again, other = (sample_mutants(generate_mutants(SOURCE), SOURCE, seed, 5) for seed in (1, 1, 2))
    assert len(first) == 5
    assert first == again != other


def test_code_of_generic_functions_and_classes_is_replaced() -> None:
    """A mutant of a function that the runner does not find is never applied, and counts as a survivor."""
    source = "def first[T](): ...\nclass Plain:\n    def second[T](self): ...\nclass Box[T]:\n    def third(self): ..."
    names = {code.co_name for code in _walk_functions(compile(source, "<source>", "exec"))}
    assert names >= {"first", "second", "third"}
