"""Prepares `[service] command` for a child process."""

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import exec_wrapper
lazy from images.programs import Program


def wrapper_environment(command: Sequence[str], runtime: Path) -> dict[str, str]:
    """Return the environment in which `python3 -m exec_wrapper` finds this release's wrapper.

    The path added to `PYTHONPATH` contains only the wrapper, not the other packages of the server.
    """
    if not re.match(r"python[0-9.]* -m exec_wrapper\b", " ".join(command)):
        return {}
    link = runtime / "lib" / "exec_wrapper"
    link.parent.mkdir(parents=True, exist_ok=True)
    target = Path(exec_wrapper.__file__).parent
    if link.resolve() != target.resolve():
        link.unlink(missing_ok=True)
        link.symlink_to(target)
    return {"PYTHONPATH": os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(link.parent))))}


def with_program(command: Iterable[str], program: Program | None) -> Iterator[str]:
    """Yield the words of a command, with `{program}` replaced by the directory of the program image."""
    directory = "" if program is None else str(program.directory)
    for word in command:
        yield word.replace("{program}", directory)
