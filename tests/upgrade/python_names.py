"""The public Python names of the product with their signatures, and the check that calls to them still work."""

import ast
import enum
import importlib
import inspect
import re
from collections.abc import Iterator
from functools import cache
from inspect import Parameter
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
PACKAGES = ("agreement", "benchmarks", "exec_wrapper", "images", "replica_manager", "rubis_adapter")
PROGRAMS = ("__main__", "wsgi")
"""Modules that start something when they are imported."""
SHOWN = re.compile(
    r"agreement\b.*"
    r"|benchmarks\.(cell_costs|chaos\.disk_faults|domain_costs|heterogeneous|linearizability.*|machine_replay)"
    r"|benchmarks\.(null_cell|refresh_costs|replay)"
    r"|exec_wrapper\.(adapter_contract|examples.*|main|records|scrub\.steps|service_adapter|state_parts)"
    r"|images\.fault_orders|rubis_adapter\.guest"
    r"|replica_manager\.(client\.(failover_client|framed_client|labels|paired_client|voting_client)|intake\.port)"
)
"""The modules that the pages for users have named."""
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)

Parameters = list[tuple[str, int, bool]]
"""Name, kind, and whether there is a default."""


def public_names() -> dict[str, Parameters | None]:
    """Return `module:name` and `module:Class.member` of every public definition; None if it has no signature."""
    names: dict[str, Parameters | None] = {}
    for path in sorted(path for package in PACKAGES for path in (ROOT / package).rglob("*.py")):
        parts = path.relative_to(ROOT).with_suffix("").parts
        if parts[-1] in PROGRAMS or not all(part.isidentifier() for part in parts):
            continue
        if not all(ROOT.joinpath(*parts[:depth], "__init__.py").exists() for depth in range(1, len(parts))):
            continue  # a file that is copied into an image
        module = ".".join(parts).removesuffix(".__init__")
        for name in _definitions(ast.parse(path.read_text()).body):
            names[f"{module}:{name}"] = parameters_of(_resolve(f"{module}:{name}"))
    return names


def broken_names(recorded: dict[str, Parameters | None]) -> list[str]:
    """Return a line for each recorded name that is gone or no longer accepts the recorded calls.

    This is the promise of docs/reference/python-api.md. The names that it lists, and all of `agreement`, keep their
    members and signatures. Any other class or function only has to be importable, and only from a module in `SHOWN`.
    """
    broken = []
    for name, before in recorded.items():
        module, _, path = name.partition(":")
        is_public = _is_public(module, path.partition(".")[0])
        if not is_public and (not SHOWN.fullmatch(module) or "." in path or (path.isupper() and before is None)):
            continue  # an internal module, a member of an internal class, or an internal constant
        try:
            value = _resolve(name)
        except ImportError, AttributeError:
            broken.append(f"{name} is gone")
            continue
        if is_public and before is not None and (reason := incompatibility(before, parameters_of(value))):
            broken.append(f"{name}: {reason}")
    return broken


def _is_public(module: str, name: str) -> bool:
    try:
        if module.partition(".")[0] == "agreement" or importlib.import_module(module) in listed_values():
            return True
        value = _resolve(f"{module}:{name}")
    except ImportError, AttributeError:
        return False
    return any(value is listed for listed in listed_values())


@cache
def listed_values() -> list[object]:
    """Return the modules, classes and functions that the manual lists, with the classes that they contain or extend."""
    table = re.findall(r"(?m)^\| `([\w.]+)` \| (`.*?`) \|", (ROOT / "docs/reference/python-api.md").read_text())
    found: list[object] = []
    for module, names in table:
        for name in re.findall(r"`(\w+)`", names):
            value = getattr(importlib.import_module(module), name, None) or importlib.import_module(f"{module}.{name}")
            found += [value, *filter(inspect.isclass, vars(value).values())] if inspect.ismodule(value) else [value]
    return found + [base for value in found if inspect.isclass(value) for base in value.__mro__]


def parameters_of(value: object) -> Parameters | None:
    """Return the parameters of a function, method or class; None for other values and for built-in constructors."""
    if not (inspect.isroutine(value) or inspect.isclass(value)) or isinstance(value, enum.EnumType):
        return None
    try:
        parameters = inspect.signature(value).parameters.values()
    except TypeError, ValueError:
        return None
    return [(one.name, int(one.kind), one.default is not Parameter.empty) for one in parameters]


def incompatibility(before: Parameters, now: Parameters | None) -> str:
    """Return why a call that fits `before` may not fit `now`; empty if every such call fits."""
    if now is None:
        return "is no longer a function or class"
    by_name = {name: (position, kind, has_default) for position, (name, kind, has_default) in enumerate(now)}
    for position, (name, kind, had_default) in enumerate(before):
        if kind in VARIADIC:
            if all(kind != other for _, other, _ in now):
                return f"no longer takes *{name}"
            continue
        if name not in by_name:
            return f"parameter {name} is gone"
        new_position, new_kind, has_default = by_name[name]
        if new_kind not in (kind, Parameter.POSITIONAL_OR_KEYWORD) or (kind in POSITIONAL and new_position != position):
            return f"parameter {name} has moved"
        if had_default and not has_default:
            return f"parameter {name} has lost its default"
    known = {name for name, _, _ in before}
    required = [name for name, kind, has_default in now if not (name in known or has_default or kind in VARIADIC)]
    return f"new parameter {required[0]} has no default" if required else ""


def _definitions(body: list[ast.stmt]) -> Iterator[str]:
    for statement in body:
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            names = [statement.name]
        elif isinstance(statement, ast.Assign):
            names = [target.id for target in statement.targets if isinstance(target, ast.Name)]
        elif isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name) and statement.value:
            names = [statement.target.id]  # a field without a default is a parameter of its class
        else:
            continue
        for name in (name for name in names if not name.startswith("_")):
            yield name
            if isinstance(statement, ast.ClassDef):
                yield from (f"{name}.{member}" for member in _definitions(statement.body))


def _resolve(name: str) -> Any:
    module, _, path = name.partition(":")
    value: Any = importlib.import_module(module)
    for part in path.split("."):
        # Neither a field of a pydantic model nor a dataclass field with a default factory is an attribute of its class.
        fields = getattr(value, "__dataclass_fields__", None) or getattr(value, "__pydantic_fields__", {})
        value = fields[part] if part in fields else getattr(value, part)
    return value
