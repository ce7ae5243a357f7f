"""The core and the server receive their hooks at construction, and the server uses only the core's interface."""

import ast
import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import MISSING, fields
from pathlib import Path

import pytest

from replica_manager.core.execution.retention import Retention
from replica_manager.core.membership.cell_restart import RebootMonitor
from replica_manager.core.membership.membership import Membership
from replica_manager.core.reads.execution import ReadExecution
from replica_manager.core.settings import CoreHooks
from replica_manager.server.replica import ServerHooks

ROOT = Path(__file__).parents[3]
CORE, SERVER = ROOT / "replica_manager/core", ROOT / "replica_manager/server"
INSIDE = {"parts", "domain_handler", "entry_handler", "peer_handler", "command_handler"}
"""The attributes of `ManagerCore` that only the core may use."""


def trees(*packages: Path) -> Iterator[tuple[Path, ast.Module]]:
    for path in sorted(path for package in packages for path in package.rglob("*.py")):
        yield path.relative_to(ROOT), ast.parse(path.read_text())


def is_placeholder(annotation: ast.expr | None, value: ast.expr | None) -> bool:
    """Whether something that is declared as a function starts as a lambda or as an empty built-in."""
    is_function = annotation is not None and "Callable" in ast.unparse(annotation)
    return isinstance(value, ast.Lambda) or (
        is_function and isinstance(value, ast.Name) and value.id in ("dict", "list")
    )


def late_hooks(tree: ast.AST) -> Iterator[str]:
    """Yield the parameters and attributes that have a placeholder, and the lambdas assigned to another object."""
    for node in ast.walk(tree):
        if isinstance(node, ast.arguments):
            positional = zip(reversed(node.posonlyargs + node.args), reversed(node.defaults), strict=False)
            pairs = [*positional, *zip(node.kwonlyargs, node.kw_defaults, strict=True)]
            yield from (one.arg for one, default in pairs if is_placeholder(one.annotation, default))
        elif isinstance(node, ast.AnnAssign) and is_placeholder(node.annotation, node.value):
            yield ast.unparse(node.target)
        elif isinstance(node, ast.Assign) and isinstance(node.value, ast.Lambda):
            yield from (ast.unparse(target) for target in node.targets if isinstance(target, ast.Attribute))


def test_no_hook_starts_as_a_placeholder_or_is_assigned_later() -> None:
    assert {hook for _, tree in trees(CORE, SERVER) for hook in late_hooks(tree)} == set()


@pytest.mark.parametrize(
    "source",
    [
        "def make(is_safe=lambda: True): ...",
        "def make(first, *, peers: Callable[[], dict] = dict): ...",
        "self.is_safe: Callable[[], bool] = lambda: True",
        "core.retention.is_safe = lambda: membership.is_current",
    ],
)
def test_a_placeholder_is_found(source: str) -> None:
    assert len(list(late_hooks(ast.parse(source)))) == 1


@pytest.mark.parametrize("hooks", [CoreHooks, ServerHooks])
def test_no_hook_has_a_default(hooks: type) -> None:
    assert [one.name for one in fields(hooks) if (one.default, one.default_factory) != (MISSING, MISSING)] == []


@pytest.mark.slow
def test_omitting_a_safety_hook_fails_mypy(tmp_path: Path) -> None:
    """Each line passes every argument of a constructor except one. All lines are checked in one run."""
    guards = {
        CoreHooks: [one.name for one in fields(CoreHooks)],
        Retention: ["is_whole_log_needed", "followers_stable"],
        ReadExecution: ["is_from_the_future", "is_serving"],
        Membership: ["incarnation"],
        RebootMonitor: ["lacks_donors", "is_repairing"],
    }
    lines = [*(f"from {kind.__module__} import {kind.__name__}" for kind in guards), "from typing import Any", "x: Any"]
    expected = []
    for kind, hooks in guards.items():
        for hook in hooks:
            others = (f"{name}=x" for name in inspect.signature(kind).parameters if name != hook)
            lines.append(f"{kind.__name__}({', '.join(others)})")
            expected.append((str(len(lines)), hook))
    (tmp_path / "forgetful.py").write_text("\n".join(lines))
    command = [sys.executable, "-m", "mypy", str(tmp_path / "forgetful.py")]
    printed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    assert re.findall(r'forgetful.py:(\d+): error: Missing \w+ argument "(\w+)"', printed) == expected, printed


def reaches_inside(tree: ast.AST) -> Iterator[int]:
    """Yield the lines that use the inside of a core, or assign to one of its attributes or to one of theirs."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            owners = [name.lstrip("_") for name in ast.unparse(node.value).split(".")]
            if (owners[-1] == "core" and node.attr in INSIDE) or ("core" in owners and isinstance(node.ctx, ast.Store)):
                yield node.lineno


def test_the_server_uses_only_the_interface_of_the_core() -> None:
    """mypy rejects a component that is named without `parts`. The Byzantine server has another core."""
    shell = [(path, tree) for path, tree in trees(SERVER) if "byzantine" not in path.parts]
    assert [f"{path}:{line}" for path, tree in shell for line in reaches_inside(tree)] == []


@pytest.mark.parametrize("source", ["self._core.parts.buffer.prefix", "server.core.cell.version = 2"])
def test_a_reach_into_the_core_is_found(source: str) -> None:
    assert list(reaches_inside(ast.parse(source))) == [1]
