"""Generates the mutants of a module.

These are never mutated: strings, annotations, decorators, imports, the arguments of `raise`, and assertions. An
assertion always holds in correct code, so no test could detect a weaker one.
"""

import ast
import hashlib
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.mutation.operators import OPERATORS, Replacement

ROOT = Path(__file__).parent.parent.parent
TARGETS = (
    "replica_manager/core/voting/*.py",
    "replica_manager/core/cell/*.py",
    "replica_manager/core/cell/entries/*.py",
    "replica_manager/core/execution/feed.py",
    "replica_manager/core/faults/*.py",
    "replica_manager/core/recovery/*.py",
    "replica_manager/core/transfer/*.py",
    "replica_manager/core/membership/*.py",
    "replica_manager/core/cell/transitions/*.py",
    "agreement/paxos/*.py",
    "agreement/pbft/*.py",
    "replica_manager/byzantine/*.py",
)
"""The files that a run mutates by default. The published score covers only these."""
FURTHER_TARGETS = (
    "replica_manager/core/admission/*.py",
    "replica_manager/core/execution/*.py",
    "replica_manager/core/handlers/*.py",
    "replica_manager/core/reads/*.py",
    "replica_manager/client/voting_core.py",
    "replica_manager/client/voting_reads.py",
    "replica_manager/proxy/gateway/core.py",
    "exec_wrapper/adapters/outside/ledger.py",
    "exec_wrapper/stores/service_state.py",
)
"""A bug in these could also cause a wrong reply or a lost request. They are mutated only on request."""

MODULE_LEVEL = "<module>"
NAME_CHARACTERS_MAX = 240
_NOT_ENTERED = (ast.Assert, ast.Raise, ast.Import, ast.ImportFrom, ast.JoinedStr, ast.Global, ast.Nonlocal)
_FIELDS_NOT_ENTERED = {"annotation", "returns", "decorator_list", "bases", "pattern"}
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


@dataclass(frozen=True)
class Mutant:
    """A module with one bug."""

    name: str
    """The location, and the statement before and after. Unique, and unaffected by changes elsewhere in the module."""
    module: str
    """File, relative to the root of the tree."""
    scope: str
    """Qualified name of the outermost function, or `MODULE_LEVEL`."""
    line: int
    lines: range
    """The lines of the statement, without nested statements. Only a test that executes one can kill the mutant."""
    operator: str
    source: str
    """The source of the mutated module."""

    @property
    def fingerprint(self) -> str:
        """A digest of the mutated source. A stored result is valid only for this fingerprint."""
        return hashlib.sha256(self.source.encode()).hexdigest()[:16]


@dataclass(frozen=True)
class _Place:
    """The position of a node in its parent."""

    parent: ast.AST
    field: str
    index: int | None

    def put(self, node: ast.AST | None) -> None:
        """Put `node` at this position."""
        if self.index is None:
            setattr(self.parent, self.field, node)
        else:
            getattr(self.parent, self.field)[self.index] = node


def target_modules(root: Path) -> list[str]:
    """Return every file that can be mutated."""
    return _modules(root, TARGETS + FURTHER_TARGETS)


def default_modules(root: Path) -> list[str]:
    """Return the files of `TARGETS`."""
    return _modules(root, TARGETS)


def _modules(root: Path, patterns: tuple[str, ...]) -> list[str]:
    found = {path for pattern in patterns for path in root.glob(pattern) if path.name != "__init__.py"}
    return [str(path.relative_to(root)) for path in sorted(found, key=lambda path: (path.stat().st_size, path))]


def mutants_of(module: str, source: str) -> list[Mutant]:
    """Return every mutant of a module that differs from the original and compiles, in source order."""
    tree = ast.parse(source)
    original = ast.unparse(tree)
    names: Counter[str] = Counter()
    seen = {original}
    found: list[Mutant] = []
    for place, node, scope, statement in _nodes(tree, MODULE_LEVEL, tree):
        for operator, replacement in _replacements(node, scope):
            before = _head(statement)
            place.put(ast.Pass() if replacement is None else replacement)
            text = ast.unparse(tree)
            after = "nothing" if replacement is None else _head(replacement if statement is node else statement)
            place.put(node)
            if text in seen or not _compiles(text):
                continue
            seen.add(text)
            name = f"{module}:{scope}: {before} → {after}"
            names[name] += 1
            number = f" ({names[name]})" if names[name] > 1 else ""
            line = getattr(node, "lineno", getattr(statement, "lineno", 0))
            found.append(Mutant(name + number, module, scope, line, _lines(statement, node), operator, text))
    return found


def _replacements(node: ast.AST, scope: str) -> Iterator[tuple[str, Replacement]]:
    is_type_union = scope == MODULE_LEVEL and isinstance(node, ast.BinOp)
    if not is_type_union:
        for name, operator in OPERATORS.items():
            for replacement in operator(node):
                yield name, replacement


def _nodes(tree: ast.AST, scope: str, statement: ast.AST) -> Iterator[tuple[_Place, ast.AST, str, ast.AST]]:
    """Yield every node that may be mutated, with its position, its scope and its statement."""
    for field, value in ast.iter_fields(tree):
        if field in _FIELDS_NOT_ENTERED or (isinstance(tree, ast.ClassDef) and field == "keywords"):
            continue
        for index, node in enumerate(value) if isinstance(value, list) else [(None, value)]:
            if not isinstance(node, ast.AST) or _is_left_alone(node):
                continue
            own_statement = node if isinstance(node, ast.stmt) else statement
            yield _Place(tree, field, index), node, scope, own_statement
            if not isinstance(node, _NOT_ENTERED):
                yield from _nodes(node, _scope_in(scope, node), own_statement)


def _is_left_alone(node: ast.AST) -> bool:
    if isinstance(node, ast.If) and isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING":
        return True
    if isinstance(node, ast.Assign):
        return any(isinstance(target, ast.Name) and target.id.startswith("__") for target in node.targets)
    return isinstance(node, ast.expr_context | ast.operator | ast.cmpop | ast.boolop | ast.unaryop)


def _scope_in(scope: str, node: ast.AST) -> str:
    """Return the scope inside `node`: its `co_qualname`, cut off after the outermost function."""
    if not isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
        return scope
    if scope == MODULE_LEVEL:
        return node.name if isinstance(node, _FUNCTIONS) else f"{MODULE_LEVEL}{node.name}"
    if scope.startswith(MODULE_LEVEL):
        inner = f"{scope.removeprefix(MODULE_LEVEL)}.{node.name}"
        return inner if isinstance(node, _FUNCTIONS) else f"{MODULE_LEVEL}{inner}"
    return scope


def _lines(statement: ast.AST, node: ast.AST) -> range:
    """Return the lines of a statement's head. For a definition return all, since its defaults affect every call."""
    if isinstance(node, ast.match_case):
        return range(node.pattern.lineno, node.body[0].lineno + 1)
    if not isinstance(statement, ast.stmt):
        return range(0)
    body = getattr(statement, "body", None)
    last = statement.end_lineno or statement.lineno
    if body and not isinstance(statement, (*_FUNCTIONS, ast.ClassDef)):
        last = body[0].lineno
    return range(statement.lineno, last + 1)


def _head(statement: ast.AST) -> str:
    """Return the first line of a statement, without decorators."""
    if isinstance(statement, ast.match_case):
        return "case"
    lines = ast.unparse(statement).splitlines() or [""]
    line = next((line for line in lines if not line.startswith("@")), lines[0])
    return line if len(line) <= NAME_CHARACTERS_MAX else f"{line[:NAME_CHARACTERS_MAX]}…"


def _compiles(text: str) -> bool:
    try:
        compile(text, "mutant", "exec")
    except SyntaxError, ValueError:
        return False
    return True
