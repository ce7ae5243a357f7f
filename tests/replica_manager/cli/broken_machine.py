"""Runs every command of `spare` on a machine on which one thing is wrong; prints the outcomes as JSON.

`test_system_errors` starts it without privileges, in namespaces with no network, no other processes and an empty /run.
Each command runs in a fork of this process, in a directory of its own.  In every situation no process can be started,
so that even `spare demo` ends at once.
"""

import contextlib
import errno
import gc
import importlib
import json
import os
import pkgutil
import re
import resource
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click

import benchmarks
import images
import replica_manager
from replica_manager.cli import main
from replica_manager.cli.root import spare

COMMAND_S_MAX = 120
FILLER = Path("/run/filler")
CELL = """\
[cell]
name = "broken"
network = "loopback"
state_dir = "var/état→"
runtime_dir = "run"
[service]
command = ["python3", "-m", "exec_wrapper", "--link", "unix:{channel}", "exec_wrapper.examples.key_value"]
[hypervisor]
driver = "subprocess"
isolation = "none"
cpu_weight_background = 0.5  # causes a warning without privileges
"""
GIVEN = "given→"
"""What every argument that is a path names."""
DIRECTORIES = ("var", "run", GIVEN)
VALUES = {"listen": "127.0.0.1:1", "domain": "s0.g1"}
_STARTS = ("subprocess.Popen", "os.posix_spawn", "os.fork", "os.exec")


def commands(command: click.Command = spare, words: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield a command line for each command, with its required parameters and all its paths."""
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), (*words, name))
        return
    for parameter in command.params:
        is_argument, is_path = isinstance(parameter, click.Argument), isinstance(parameter.type, click.Path)
        if parameter.name in ("yes", "exit_with_stdin"):  # without the second, `dashboard` would serve forever
            words += (parameter.opts[-1],)
        elif parameter.required or (is_path and (is_argument or parameter.name in ("directory", "images", "key"))):
            words += (*(() if is_argument else parameter.opts[-1:]), _value(parameter))
    yield words


def _value(parameter: click.Parameter) -> str:
    if isinstance(parameter.type, click.Choice):
        return parameter.type.choices[0]
    return {"integer": "0", "integer range": "1"}.get(parameter.type.name) or VALUES.get(parameter.name, GIVEN)


def _each(names: tuple[str, ...], make: Callable[[str], object]) -> Callable[[], object]:
    return lambda: [make(name) for name in names]


def _limit(kind: int, value: int) -> Callable[[], None]:
    return lambda: resource.setrlimit(kind, (value, value))


def _directory_for_a_file() -> None:
    os.unlink("spare.toml")
    for name in ("spare.toml", "service.toml", GIVEN):
        os.mkdir(name)


def _without_working_directory() -> None:
    os.environ["SPARE_CONFIG"] = os.path.abspath("spare.toml")
    os.mkdir("gone")
    os.chdir("gone")
    os.rmdir("../gone")


def _closed_pipe(*descriptors: int) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    for descriptor in descriptors:
        os.dup2(writing, descriptor)


def _closed_streams() -> None:
    os.closerange(0, 2)
    sys.stdin = sys.stdout = None  # as Python starts without them


def _encoding(name: str) -> None:
    sys.stdout, sys.stderr = (open(number, "w", encoding=name, closefd=False) for number in (1, 2))  # noqa: SIM115


def _fill_disk() -> None:
    with contextlib.suppress(OSError), FILLER.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))


SITUATIONS: dict[str, Callable[[], object]] = {
    "missing files": lambda: os.unlink("spare.toml"),
    "unreadable files": _each(("spare.toml", GIVEN), lambda name: (Path(name).touch(), os.chmod(name, 0))),
    "unreadable directories": _each(DIRECTORIES, lambda name: os.mkdir(name, 0)),
    "read-only directory": lambda: os.chmod(".", 0o500),
    "directories for files": _directory_for_a_file,
    "files for directories": _each(DIRECTORIES, lambda name: Path(name).touch()),
    "loops of links": _each(DIRECTORIES, lambda name: os.symlink(name, name)),
    "long socket paths": lambda: Path("spare.toml").write_text(CELL.replace('"run"', f'"{"r" * 120}"')),
    "long names": lambda: Path("spare.toml").write_text(CELL.replace("var/", "v" * 300)),
    "full disk": _fill_disk,
    "no room for files": _limit(resource.RLIMIT_FSIZE, 0),
    "few descriptors": _limit(resource.RLIMIT_NOFILE, 12),
    "no working directory": _without_working_directory,
    "full output": lambda: os.dup2(os.open("/dev/full", os.O_WRONLY), 1),
    "closed pipe": lambda: _closed_pipe(1),
    "closed pipe for both outputs": lambda: _closed_pipe(1, 2),
    "closed streams": _closed_streams,
    "Latin-1 terminal": lambda: _encoding("latin-1"),
    "ASCII terminal": lambda: _encoding("ascii"),
}


def _refuse(event: str, _arguments: tuple[Any, ...]) -> None:
    if event in _STARTS:
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))


def run(words: tuple[str, ...], situation: str) -> tuple[int, str]:
    """Return the exit code and the standard error of one command."""
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        os.dup2(writing, 2)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        os.closerange(3, 100)
        os.chdir(tempfile.mkdtemp(dir="/run" if situation == "full disk" else "/dev/shm"))
        os.environ["HOME"] = os.environ["TMPDIR"] = tempfile.tempdir = os.getcwd()
        Path("spare.toml").write_text(CELL, encoding="utf-8")
        SITUATIONS[situation]()
        signal.alarm(COMMAND_S_MAX)
        sys.addaudithook(_refuse)
        sys.argv[1:] = words
        try:
            main()
        except SystemExit as end:
            # What the interpreter does last; the rest of its shutdown would take longer than the command.
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(end.code)
    os.close(writing)
    with open(reading, errors="replace") as pipe:
        said = pipe.read()
    FILLER.unlink(missing_ok=True)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), said


def import_everything() -> None:
    """Commands import what they need when they run; once here is far cheaper than in every fork."""
    for package in (replica_manager, images, benchmarks):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not re.search(r"__main__|plot|panels|\.recipes\.", module.name):
                importlib.import_module(module.name)
    gc.freeze()


if __name__ == "__main__":
    import_everything()
    print(json.dumps({" ".join(words): run(words, sys.argv[1]) for words in [("--help",), *commands()]}))
