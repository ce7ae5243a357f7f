"""What the manual's pages for users show: their words, and their Python names with the signatures."""

import annotationlib
import enum
import inspect
import pkgutil
import re
from collections.abc import Iterator
from functools import cache
from inspect import Parameter

from tests.docs.pages import ROOT
from tests.upgrade.vocabulary import required_inputs, vocabulary

PACKAGES = "agreement|benchmarks|exec_wrapper|images|replica_manager|rubis_adapter"
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)

Parameters = list[tuple[str, int, bool]]
"""Name, kind, and whether there is a default."""


def shown_interface() -> dict[str, dict]:
    """Return what this release promises to the programs of its users."""
    words = {kind: [word for word in found if _is_shown(word)] for kind, found in vocabulary().items()}
    words["exit codes"] = vocabulary()["exit codes"]  # The runbook has their numbers.
    required = {place: names for place, names in required_inputs().items() if _is_shown(place)}
    python = {name: parameters_of(resolve(name)) for name in sorted(_python_names())}
    return {"words": words, "required": required, "python": python}


def code_words(text: str) -> set[str]:
    """Return the words in the code spans and code blocks of a page."""
    return set(_words(" ".join(re.findall(r"(?s)```.*?```|`.*?`", text))))


def key_word(word: str) -> str:
    """Return the part of a word by which a page names it: the flag of a command, the key of a section, and so on."""
    return _words(re.sub(r" (<argument \d+>|\d+)$", "", word))[-1]


def _words(text: str) -> list[str]:
    return re.findall(r"[\w-]+", text)


@cache
def _manual() -> str:
    pages = [path for path in (ROOT / "docs").rglob("*.md") if "internals" not in path.relative_to(ROOT).parts]
    examples = (ROOT / "docs/examples").rglob("*.py")
    return "\n".join(path.read_text() for path in (ROOT / "README.md", *pages, *examples))


@cache
def _manual_words() -> set[str]:
    return code_words(_manual())


def _is_shown(word: str) -> bool:
    command = re.match(r"spare( [a-z][\w-]*)+", word)
    return key_word(word) in _manual_words() and (command is None or command[0] in _manual())


def _python_names() -> Iterator[str]:
    """Yield `module:name` for the tables of the Python API and the imports in examples, and the classes' members."""
    rows = re.findall(r"(?m)^\| `([\w.]+)` \| (`.*?`) \|", (ROOT / "docs/reference/python-api.md").read_text())
    imports = re.findall(rf"(?m)^ *from ((?:{PACKAGES})[\w.]*) import (.*)", _manual())
    for module, names in rows + imports:
        for name in re.findall(r"\w+", names):
            yield f"{module}:{name}"
            value = resolve(f"{module}:{name}")
            for base in value.__mro__ if inspect.isclass(value) else ():
                if re.match(PACKAGES, base.__module__):
                    yield from (f"{module}:{name}.{member}" for member in vars(base) if not member.startswith("_"))


def resolve(name: str) -> object:
    """Return the value of `module:name` or `module:Class.member`. Raises `ImportError` and `AttributeError`."""
    return pkgutil.resolve_name(name.replace(":", "."))


def parameters_of(value: object) -> Parameters | None:
    """Return the parameters of a function, method or class; None for other values and for built-in constructors."""
    if not (inspect.isroutine(value) or inspect.isclass(value)) or isinstance(value, enum.EnumType):
        return None
    try:
        parameters = inspect.signature(value, annotation_format=annotationlib.Format.STRING).parameters.values()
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
