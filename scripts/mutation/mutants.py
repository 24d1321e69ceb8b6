"""Generate the mutants of a source file with mutmut's operators.

mutmut's own traversal skips decorated functions (including properties), module constants and field defaults. This
module applies its operators to all of them. It skips only type annotations and decorator expressions.
"""

import difflib
import hashlib
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

import libcst as cst
from libcst.metadata import MetadataWrapper, PositionProvider, WhitespaceInclusivePositionProvider
from mutmut.mutation.mutators import mutation_operators

_LOG_METHOD: Final = re.compile(r"(log|logger|limiter)\.(debug|info|warning|error|exception|critical|log)$")
#: A string is prose if it has three words, of which two adjacent ones are literal.
_PROSE: Final = re.compile(r"[a-z] [a-z]+ \S|\S [a-z]+ [a-z]", re.IGNORECASE)
_OPPOSITES: Final = {"min": "max", "max": "min", "minimum": "maximum", "maximum": "minimum", "any": "all", "all": "any"}
_STRINGS: Final = (cst.SimpleString, cst.FormattedString, cst.ConcatenatedString)


@dataclass(frozen=True, slots=True)
class Mutant:
    """One change to a source file."""

    id: str
    """A hash of the change. Edits elsewhere in the file do not affect it."""
    operator: str
    line: int
    statement_lines: range
    """A test reaches the mutant if it executes one of these lines."""
    is_wording: bool
    """The change affects only the text of a message or the arguments of a log call."""
    span: tuple[int, int]
    replacement: str

    def apply(self, source: str) -> str:
        """Return ``source`` with this mutation applied."""
        return source[: self.span[0]] + self.replacement + source[self.span[1] :]

    def format_diff(self, source: str) -> str:
        """Return the removed and added lines."""
        lines = list(difflib.unified_diff(source.splitlines(), self.apply(source).splitlines(), n=0, lineterm=""))
        return "\n".join(f"{line[0]} {line[1:].strip()}" for line in lines[2:] if not line.startswith("@@"))


def _apply_operators(node: cst.CSTNode) -> Iterator[tuple[str, cst.CSTNode]]:
    """Yield mutmut's replacements for ``node``, followed by three additional mutations that weaken guards."""
    for node_type, name, operator in mutation_operators:
        if isinstance(node, node_type):
            yield from ((name, replacement) for replacement in operator(node))
    if isinstance(node, cst.BooleanOperation | cst.BinaryOperation) and isinstance(
        node.operator, cst.And | cst.Or | cst.BitAnd | cst.BitOr
    ):
        for kept in (node.left, node.right):
            yield "clause.removal", kept.with_changes(lpar=[cst.LeftParen()], rpar=[cst.RightParen()])
    if isinstance(node, cst.Expr) and isinstance(node.value, cst.Call | cst.Await):
        yield "call.removal", cst.Pass()
    if isinstance(node, cst.Call):
        function = node.func.attr if isinstance(node.func, cst.Attribute) else node.func
        if isinstance(function, cst.Name) and function.value in _OPPOSITES:
            yield "call.opposite", node.with_deep_changes(function, value=_OPPOSITES[function.value])


class _Collector(cst.CSTVisitor):
    METADATA_DEPENDENCIES = (PositionProvider, WhitespaceInclusivePositionProvider)

    def __init__(self, module: cst.Module, source: str) -> None:
        self.mutants: list[Mutant] = []
        self._render = module.code_for_node
        self._lines = source.split("\n")
        self._offsets = [0, 0, *accumulate(len(line) + 1 for line in self._lines)]
        self._path: list[cst.CSTNode] = []
        self._occurrences: Counter[str] = Counter()

    def on_visit(self, node: cst.CSTNode) -> bool:
        self._path.append(node)
        if isinstance(node, cst.Annotation | cst.Decorator):
            return False
        for operator, replacement in _apply_operators(node):
            self._add(node, operator, replacement)
        return True

    def on_leave(self, original_node: cst.CSTNode) -> None:  # noqa: ARG002 - the signature is libcst's
        self._path.pop()

    def _add(self, node: cst.CSTNode, operator: str, replacement: cst.CSTNode) -> None:
        span = self.get_metadata(WhitespaceInclusivePositionProvider, node)
        line = self.get_metadata(PositionProvider, node).start.line
        text = self._render(replacement)
        if isinstance(node, cst.Match):  # the only compound statement that is replaced; it is rendered unindented
            indent = " " * self.get_metadata(PositionProvider, node).start.column
            text = "".join(indent + part for part in text.splitlines(keepends=True))
        change = f"{self._lines[line - 1].strip()}\n{self._render(node)}\n{text}"
        self._occurrences[change] += 1
        self.mutants.append(
            Mutant(
                id=hashlib.sha256(f"{change}\n{self._occurrences[change]}".encode()).hexdigest()[:10],
                operator=operator,
                line=line,
                statement_lines=self._find_statement_lines(),
                is_wording=self._is_wording(node, operator, replacement),
                span=(
                    self._offsets[span.start.line] + span.start.column,
                    self._offsets[span.end.line] + span.end.column,
                ),
                replacement=text,
            )
        )

    def _find_statement_lines(self) -> range:
        """Return the lines of the enclosing statement, or of its header if it is a compound statement."""
        kinds = (cst.BaseSmallStatement, cst.BaseCompoundStatement)
        statement = next(node for node in reversed(self._path) if isinstance(node, kinds))
        position = self.get_metadata(PositionProvider, statement)
        body = getattr(statement, "body", None)
        if isinstance(body, cst.IndentedBlock):
            return range(position.start.line, self.get_metadata(PositionProvider, body).start.line)
        return range(position.start.line, position.end.line + 1)

    def _is_wording(self, node: cst.CSTNode, operator: str, replacement: cst.CSTNode) -> bool:
        calls = (call for call in self._path if isinstance(call, cst.Call))
        if any(_LOG_METHOD.search(self._render(call.func)) for call in calls):
            return True
        if operator == "argument.removal" and isinstance(node, cst.Call) and isinstance(replacement, cst.Call):
            changed = [argument.value for argument in node.args if argument not in replacement.args]
            if all(map(self._is_sentence, changed)):
                return True
        return any(map(self._is_sentence, self._path))

    def _is_sentence(self, node: cst.CSTNode) -> bool:
        return isinstance(node, _STRINGS) and bool(_PROSE.search(self._render(node)))


def generate_mutants(source: str) -> list[Mutant]:
    """Return all mutants of ``source`` in source order."""
    wrapper = MetadataWrapper(cst.parse_module(source), unsafe_skip_copy=True)
    collector = _Collector(wrapper.module, source)
    wrapper.visit(collector)
    return collector.mutants


def sample_mutants(mutants: list[Mutant], source: str, seed: int, count: int | None) -> list[Mutant]:
    """Return ``count`` random mutants that compile, in source order, or all of them if ``count`` is None.

    For a given seed, a larger sample is a superset of a smaller one.
    """
    sample: list[Mutant] = []
    for mutant in sorted(mutants, key=lambda mutant: hashlib.sha256(f"{seed} {mutant.id}".encode()).digest()):
        if len(sample) == count:
            break
        try:
            compile(mutant.apply(source), "<mutant>", "exec", dont_inherit=True)
        except SyntaxError:
            continue
        sample.append(mutant)
    return sorted(sample, key=lambda mutant: mutant.line)
