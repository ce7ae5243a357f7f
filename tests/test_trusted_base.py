"""The trusted base: which modules and libraries a server and a witness load, and how many code lines they have.

`python -m tests.test_trusted_base` prints the table of docs/internals/trusted-base.md. `-v` lists every module.

The witness and the server with child processes run as real processes. For the other two drivers, which need an image
and a hypervisor, a process runs the same entry points up to the point where it would connect to libvirt.
"""

import ast
import json
import re
import subprocess
import sys
import tempfile
import tokenize
from collections import Counter
from collections.abc import Iterable
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import pytest

from replica_manager.config.paths import CellPaths
from tests.docs.pages import ROOT
from tests.needs import need
from tests.replica_manager.server.byzantine.keyed_cell import keyed_config
from tests.replica_manager.server.single_server import make_config
from tests.waiting import until

pytestmark = pytest.mark.slow
PACKAGES = ("agreement", "benchmarks", "exec_wrapper", "images", "replica_manager", "rubis_adapter")
TIMEOUT_S = 120.0
TOLERANCE = 0.1
"""The share by which a figure in the threat model may differ from the measured one."""
LIBRARY_TOLERANCE = 0.5
"""The same for a library, whose size depends on the installed version."""

_LIST_MODULES_AT_EXIT = """
import atexit, json, os, pathlib, sys
os.environ["SPARE_PURE_PYTHON"] = "1"  # lines are counted in the source
def write(path=pathlib.Path(sys.argv.pop(1)), at_start=set(sys.modules)):
    modules = [one for name, one in list(sys.modules.items()) if one is not None and name not in at_start]
    files = {one.__name__: one.__file__ for one in modules if getattr(one, "__file__", None)}
    path.write_text(json.dumps(files))
atexit.register(write)
"""
_OF_THE_BUILD = ("_sysconfigdata", "_missing_stdlib_info")
"""Modules of the standard library that `sys.stdlib_module_names` does not list."""
_RUN_COMMAND = "from replica_manager.cli import main; main()"
_PREPARE_DRIVER = """
import asyncio
from msgspec.structs import replace
import images.catalog, replica_manager.cli.root, replica_manager.cli.run, replica_manager.server.main
from replica_manager.config.loader import load
from replica_manager.hypervisor.selection import open_hypervisor, preload_hypervisor
from replica_manager.system import event_loop
config = load(pathlib.Path(sys.argv[1]))
config = replace(config, hypervisor=replace(config.hypervisor, driver=sys.argv[2]))
preload_hypervisor(config)
open_hypervisor(config, 0)
from cryptography.x509 import Certificate  # loaded by the first look at a certificate
event_loop.run(asyncio.sleep(0))
if sys.argv[2] == "lxc":
    import images.container_root  # loaded by the first boot
"""


class Allowed(NamedTuple):
    """What one kind of member may load. A name stands for a package or module and everything below it."""

    names: tuple[str, ...]
    excepted: tuple[str, ...]


def _of_manager(*names: str) -> tuple[str, ...]:
    return tuple(f"replica_manager.{name}" for name in names)


_EVERY_MEMBER = (
    "agreement",
    *(f"images.{name}" for name in ("errors", "image_names", "input_limits", "manifest", "typed_text")),
    *_of_manager("config", "protocol", "system", "records.events", "records.home"),
    *_of_manager("cli.exit_codes", "cli.options", "cli.root", "cli.run", "cli.streams"),
)
_SERVER = (
    *_EVERY_MEMBER,
    "exec_wrapper.errors",
    "exec_wrapper.protocol.streams",
    *(f"exec_wrapper.protocol.{name}" for name in ("checked_requests", "framing", "identity", "wire")),
    *(f"exec_wrapper.protocol.{name}" for name in ("description", "groups", "http_messages", "operator_requests")),
    *(f"images.{name}" for name in ("catalog", "container_root")),
    *_of_manager("core", "hypervisor", "intake", "records", "server"),
)
_BYZANTINE = ("agreement.pbft", *_of_manager("byzantine", "server.byzantine"))
_BYZANTINE += _of_manager("config.byzantine_rules", "config.signing_files")
_NEVER_IN_ANY_SERVER = _of_manager("server.control.fault_commands", "server.control.drills", "server.witness")
_NEVER_IN_A_SERVER = (*_NEVER_IN_ANY_SERVER, *_BYZANTINE)
_BELIEVING_ONE_SERVER = (
    "agreement.paxos",
    *_of_manager(*(f"core.{name}" for name in ("admission", "cell", "faults", "manager", "voting"))),
    *_of_manager("core.transfer.state_vote", "protocol.peer_messages", "server.ordering", "server.main"),
)
_OF_TPMS = ("agreement.pbft.attested", *_of_manager("server.byzantine.tpm", "server.byzantine.tpm_worker"))
_QEMU = _of_manager("hypervisor.qemu")
_CONTAINERS = _of_manager("hypervisor.lxc.containers", "hypervisor.lxc.container_daemon")
"""The other drivers share the modules of `lxc` that read cgroups and create overlay disks."""
_LIBVIRT = _of_manager("hypervisor.libvirt_driver")
_CHILDREN = _of_manager("hypervisor.subprocess_driver", "hypervisor.sandbox")
_WITNESS = (
    *_EVERY_MEMBER,
    *_of_manager("records.audit", "server.ordering", "server.peers", "server.storage", "server.witness"),
    *_of_manager(*(f"server.control.{name}" for name in ("control_socket", "key_store", "management_port"))),
    *_of_manager(*(f"server.control.{name}" for name in ("event_stream", "member_status"))),
    *_of_manager("records.replacement", "server.replaced_member", "server.maintenance", "server.reloading"),
    *_of_manager("server.own_name"),
)
MEMBERS = {
    "witness": Allowed(_WITNESS, ("agreement.paxos.node", *_BYZANTINE)),
    "subprocess": Allowed(_SERVER, (*_NEVER_IN_A_SERVER, *_QEMU, *_CONTAINERS, *_LIBVIRT)),
    "lxc": Allowed(_SERVER, (*_NEVER_IN_A_SERVER, *_QEMU, *_CHILDREN)),
    "libvirt": Allowed(_SERVER, (*_NEVER_IN_A_SERVER, *_CONTAINERS, *_CHILDREN)),
    "rebft": Allowed(
        (*_SERVER, *_BYZANTINE),
        (
            *_NEVER_IN_ANY_SERVER,
            *_of_manager("server.byzantine.host_watch"),
            *_OF_TPMS,
            *_BELIEVING_ONE_SERVER,
            *_QEMU,
            *_CONTAINERS,
            *_LIBVIRT,
        ),
    ),
}
"""A witness, a server for each driver, and a server with `rebft` and child processes."""
TITLES = {
    "libvirt": "Server with virtual machines",
    "lxc": "Server with containers",
    "subprocess": "Server with child processes",
    "rebft": "Server of `rebft` with child processes",
    "witness": "Witness",
}
CLASSES = {
    "Liveness": _of_manager("core.faults", "core.health", "core.recovery"),
    "Safety": ("agreement", *_of_manager("byzantine", "core", "protocol")),
    "I/O": PACKAGES,
}
"""A module belongs to the first class that lists a package above it."""


@cache
def loaded_files(member: str) -> dict[str, str]:
    """Return the file of each module that a member of this kind loads, apart from the standard library."""
    if member in ("libvirt", "lxc"):
        need("module:libvirt")
    with tempfile.TemporaryDirectory(prefix="spare-") as name:
        if member in ("rebft", "reminbft"):
            config = keyed_config(Path(name), mode=member)
        else:
            config = make_config(Path(name), "exec_wrapper.examples.key_value")
        paths, listing = CellPaths.of(config), Path(name) / "modules.json"

        def command(program: str, *words: str) -> list[str]:
            return [sys.executable, "-P", "-c", _LIST_MODULES_AT_EXIT + program, str(listing), *words]

        run = ("run", "--id", "0", "--bootstrap", "--config", str(config.path))
        if member == "witness":
            _run_until(command(_RUN_COMMAND, "witness", *run), paths.witness_event_file(0), "witness_started")
        elif member in ("subprocess", "rebft", "reminbft"):
            kind = "intake_open" if member == "subprocess" else "domain_booted"
            _run_until(command(_RUN_COMMAND, "server", *run), paths.event_file(0), kind)
        else:
            subprocess.run(command(_PREPARE_DRIVER, str(config.path), member), check=True, timeout=TIMEOUT_S)
        files = json.loads(listing.read_text())
    return {
        module: file
        for module, file in files.items()
        if module.partition(".")[0] not in sys.stdlib_module_names and not module.startswith(_OF_THE_BUILD)
    }


def our_modules(member: str) -> set[str]:
    """Return the modules of SPARE that a member of this kind loads."""
    return {module for module in loaded_files(member) if _is_below(module, PACKAGES)}


@cache
def code_lines(file: str) -> int:
    """Return the number of lines that are not blank, a comment or a docstring; 0 for a compiled module."""
    if not file.endswith(".py"):
        return 0
    with tokenize.open(file) as source:
        text = source.read()
    lines = {number for number, line in enumerate(text.split("\n"), 1) if line.strip()[:1] not in ("", "#")}
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            lines -= set(range(node.lineno, (node.end_lineno or node.lineno) + 1))
    return len(lines)


def figures(member: str) -> tuple[list[int], Counter[str]]:
    """Return the code lines of a member for safety, liveness and I/O, and those of each library."""
    ours, libraries = Counter[str](), Counter[str]()
    for module, file in loaded_files(member).items():
        if kind := next((kind for kind, names in CLASSES.items() if _is_below(module, names)), None):
            ours[kind] += code_lines(file)
        else:
            libraries[module.partition(".")[0]] += code_lines(file)
    return [ours[kind] for kind in ("Safety", "Liveness", "I/O")], libraries


def _run_until(command: list[str], event_file: Path, kind: str) -> None:
    with subprocess.Popen(command) as process:
        try:
            until(lambda: process.poll() is not None or (event_file.exists() and kind in event_file.read_text()), kind)
            assert process.poll() is None, f"the member exited before the event {kind}"
        finally:
            process.terminate()
        assert process.wait(TIMEOUT_S) == 0


def _is_below(module: str, names: Iterable[str]) -> bool:
    return any(f"{module}.".startswith(f"{name}.") for name in names)


@pytest.mark.parametrize("member", MEMBERS)
def test_a_member_loads_only_its_trusted_base(member: str) -> None:
    """No lab, operator tool, benchmark, other command, fault injection, image builder or unused driver."""
    modules, allowed = our_modules(member), MEMBERS[member]
    assert "replica_manager.server." + {"witness": "witness", "rebft": "byzantine.main"}.get(member, "main") in modules
    packages = {module for module in modules if any(name.startswith(f"{module}.") for name in allowed.names)}
    assert sorted(module for module in modules - packages if not _is_below(module, allowed.names)) == []
    assert sorted(module for module in modules if _is_below(module, allowed.excepted)) == []


@pytest.mark.parametrize("member", MEMBERS)
@pytest.mark.parametrize(
    "unwanted",
    [
        pytest.param(("sqlalchemy",), id="SQLAlchemy"),
        pytest.param(_of_manager("config.hints"), id="configuration hints"),
        pytest.param((*_of_manager("admin.disputes", "admin.masking"), "exec_wrapper.stores"), id="masking"),
    ],
)
def test_a_member_does_not_load(member: str, unwanted: tuple[str, ...]) -> None:
    assert any(find_spec(name) for name in unwanted), "the code has moved, so this test would check nothing"
    assert [module for module in loaded_files(member) if _is_below(module, unwanted)] == []


def test_only_a_server_with_a_tpm_loads_the_code_for_it() -> None:
    """It starts, and boots its domain, although its TPM is missing."""
    further = our_modules("reminbft") - our_modules("rebft")
    assert further >= set(_OF_TPMS)
    assert [module for module in further if not _is_below(module, _OF_TPMS)] == []


@pytest.mark.parametrize("member", MEMBERS)
def test_the_manual_has_the_current_figures(member: str) -> None:
    """If this fails, copy the output of `python -m tests.test_trusted_base` to docs/internals/trusted-base.md."""
    page = (ROOT / "docs/internals/trusted-base.md").read_text()
    (row,) = re.findall(rf"(?m)^\| {TITLES[member]} \|(.*)\|$", page)
    *counts, listed = row.replace(",", "").split("|")
    ours, libraries = figures(member)
    assert list(map(int, counts)) == pytest.approx([*ours, sum(ours)], rel=TOLERANCE, abs=50)
    stated = {name: int(count) for name, count in re.findall(r"(\w+) \((\d+)\)", listed)}
    assert stated == pytest.approx({name: n for name, n in libraries.items() if n}, rel=LIBRARY_TOLERANCE, abs=50)


def main() -> None:
    """Print the table for the manual, or with `-v` the code lines of every module."""
    if "-v" in sys.argv:
        for member, title in TITLES.items():
            sys.stdout.write(f"{title}:\n")
            files = sorted(loaded_files(member).items())
            sys.stdout.writelines(f"{code_lines(file):8,}  {module}\n" for module, file in files)
        return
    sys.stdout.write("| Process | Safety | Liveness | I/O | Total | Libraries |\n| --- |" + " ---: |" * 4 + " --- |\n")
    for member, title in TITLES.items():
        ours, libraries = figures(member)
        rounded = [round(count, -2) for count in ours]
        listed = ", ".join(f"{name} ({round(count, -1):,})" for name, count in sorted(libraries.items()) if count)
        sys.stdout.write(f"| {' | '.join([title, *(f'{count:,}' for count in (*rounded, sum(rounded))), listed])} |\n")


if __name__ == "__main__":
    main()
