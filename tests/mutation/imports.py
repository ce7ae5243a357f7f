"""The transitive imports of test files: they show whether a test can reach a module, and whether it has changed."""

import ast
import hashlib
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path


def reaching_files(root: Path, places: Sequence[str], modules: Sequence[str]) -> list[str]:
    """Return the test files at or below `places` that import one of `modules`, directly or through others."""
    wanted = {root / module for module in modules}
    files = sorted(
        {file for place in places for file in [root / place, *(root / place).glob("**/test_*.py")] if file.is_file()}
    )
    return [str(file.relative_to(root)) for file in files if not wanted.isdisjoint(_closure(root, file))]


def digest(root: Path, file: str, modules: Sequence[str]) -> str:
    """Return a digest of a test file, its conftest files, and what they import from `tests` and `modules`."""
    path = root / file
    around = [folder / "conftest.py" for folder in path.parents if folder.is_relative_to(root)]
    files = _closure(root, path).union(*(_closure(root, conftest) for conftest in around if conftest.is_file()))
    counted = {root / module for module in modules}
    found = hashlib.sha256()
    for one in sorted(files):
        if one in counted or one.is_relative_to(root / "tests"):
            found.update(f"{one.relative_to(root)} {hashlib.sha256(one.read_bytes()).hexdigest()}\n".encode())
    return found.hexdigest()[:16]


def _closure(root: Path, file: Path) -> set[Path]:
    reached: set[Path] = set()
    waiting = [file]
    while waiting:
        path = waiting.pop()
        if path not in reached:
            reached.add(path)
            waiting += _imported(root, path)
    return reached


@cache
def _imported(root: Path, file: Path) -> tuple[Path, ...]:
    """Return the files of this tree that a file imports."""
    tree = ast.parse(file.read_text())
    return tuple(path for name in _names(tree) for path in _files_of(root, name))


def _names(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module is not None:
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def _files_of(root: Path, name: str) -> Iterator[Path]:
    """Yield the files of a dotted name's module and packages. The last component may be a name in the module."""
    path = root
    for word in name.split("."):
        path /= word
        for candidate in (path.with_suffix(".py"), path / "__init__.py"):
            if candidate.is_file():
                yield candidate
