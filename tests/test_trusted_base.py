"""The trusted base: which of our modules a server and a witness load, and how many lines they have.

`python -m tests.test_trusted_base` prints the figures by package; with `-v` it prints them by module.

The witness and the server with child processes run as real processes. For the other two drivers, which need an image
and a hypervisor, a process runs the same entry points up to the point where it would connect to libvirt.
"""

import json
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import pytest

from replica_manager.config.paths import CellPaths
from tests.replica_manager.server.byzantine.keyed_cell import keyed_config
from tests.replica_manager.server.test_server_failure import make_config
from tests.upgrade.python_names import PACKAGES

pytestmark = pytest.mark.slow
TIMEOUT_S = 120.0

_LIST_MODULES_AT_EXIT = """
import atexit, json, pathlib, sys
def write(path=pathlib.Path(sys.argv.pop(1))):
    files = {one.__name__: getattr(one, "__file__", None) for one in list(sys.modules.values()) if one is not None}
    path.write_text(json.dumps(files))
atexit.register(write)
"""
_RUN_COMMAND = "from replica_manager.cli import main; main()"
_PREPARE_DRIVER = """
from msgspec.structs import replace
import images.catalog, replica_manager.cli.root, replica_manager.cli.run, replica_manager.server.main
from replica_manager.config.loader import load
from replica_manager.hypervisor.selection import open_hypervisor, preload_hypervisor
config = load(pathlib.Path(sys.argv[1]))
config = replace(config, hypervisor=replace(config.hypervisor, driver=sys.argv[2]))
preload_hypervisor(config)
open_hypervisor(config, 0)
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
    *(f"images.{name}" for name in ("errors", "image_names", "manifest", "typed_text")),
    *_of_manager("config", "moved_names", "protocol", "system", "records.events"),
    *_of_manager("cli.exit_codes", "cli.options", "cli.root", "cli.run", "cli.streams"),
)
_SERVER = (
    *_EVERY_MEMBER,
    *(f"exec_wrapper.{name}" for name in ("errors", "protocol")),
    *(f"exec_wrapper.adapters.{name}" for name in ("description", "http_messages", "operator_requests")),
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
_QEMU = _of_manager("hypervisor.qemu")
_CONTAINERS = _of_manager("hypervisor.lxc.containers", "hypervisor.lxc.container_daemon")
"""The other drivers share the modules of `lxc` that read cgroups and create overlay disks."""
_LIBVIRT = _of_manager("hypervisor.libvirt_driver")
_CHILDREN = _of_manager("hypervisor.subprocess_driver", "hypervisor.sandbox")
_WITNESS = (
    *_EVERY_MEMBER,
    *_of_manager("records.audit", "server.ordering", "server.peers", "server.storage", "server.witness"),
    *_of_manager(*(f"server.control.{name}" for name in ("access", "control_socket", "key_store", "management_port"))),
    *_of_manager(*(f"server.control.{name}" for name in ("event_stream", "log_files", "member_status"))),
    *_of_manager("records.replacement", "server.control.revocations", "server.replaced_member"),
)
MEMBERS = {
    "witness": Allowed(_WITNESS, ("agreement.paxos.node", *_BYZANTINE)),
    "subprocess": Allowed(_SERVER, (*_NEVER_IN_A_SERVER, *_QEMU, *_CONTAINERS, *_LIBVIRT)),
    "lxc": Allowed(_SERVER, (*_NEVER_IN_A_SERVER, *_QEMU, *_CHILDREN)),
    "libvirt": Allowed(_SERVER, (*_NEVER_IN_A_SERVER, *_CONTAINERS, *_CHILDREN)),
    "rebft": Allowed(
        (*_SERVER, *_BYZANTINE),
        (*_NEVER_IN_ANY_SERVER, *_BELIEVING_ONE_SERVER, *_QEMU, *_CONTAINERS, *_LIBVIRT),
    ),
}
"""A witness, a server for each driver, and a server with `rebft` and child processes."""


def loaded_lines(member: str) -> dict[str, int]:
    """Return the line count of each of our modules that a member of this kind loads."""
    with tempfile.TemporaryDirectory(prefix="spare-") as name:
        if member == "rebft":
            config = keyed_config(Path(name), mode=member)
        else:
            config = make_config(Path(name), "exec_wrapper.examples.key_value")
        paths, listing = CellPaths.of(config), Path(name) / "modules.json"

        def command(program: str, *words: str) -> list[str]:
            return [sys.executable, "-P", "-c", _LIST_MODULES_AT_EXIT + program, str(listing), *words]

        run = ("run", "--id", "0", "--bootstrap", "--config", str(config.path))
        if member == "witness":
            _run_until(command(_RUN_COMMAND, "witness", *run), paths.witness_event_file(0), "witness_started")
        elif member in ("subprocess", "rebft"):
            kind = "domain_booted" if member == "rebft" else "intake_open"
            _run_until(command(_RUN_COMMAND, "server", *run), paths.event_file(0), kind)
        else:
            subprocess.run(command(_PREPARE_DRIVER, str(config.path), member), check=True, timeout=TIMEOUT_S)
        files = json.loads(listing.read_text())
    ours = {module: file for module, file in files.items() if file and module.partition(".")[0] in PACKAGES}
    return {module: len(Path(file).read_text().splitlines()) for module, file in ours.items()}


def _run_until(command: list[str], event_file: Path, kind: str) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    with subprocess.Popen(command) as process:
        try:
            while not (event_file.exists() and kind in event_file.read_text()):
                assert process.poll() is None, f"the member exited before the event {kind}"
                assert time.monotonic() < deadline_s, f"no event {kind}"
                time.sleep(0.05)
        finally:
            process.terminate()
        assert process.wait(TIMEOUT_S) == 0


def _is_below(module: str, names: Iterable[str]) -> bool:
    return any(f"{module}.".startswith(f"{name}.") for name in names)


@pytest.mark.parametrize("member", MEMBERS)
def test_a_member_loads_only_its_trusted_base(member: str) -> None:
    """No lab, operator tool, benchmark, other command, fault injection, image builder or unused driver."""
    lines, allowed = loaded_lines(member), MEMBERS[member]
    assert "replica_manager.server." + {"witness": "witness", "rebft": "byzantine.main"}.get(member, "main") in lines
    packages = {module for module in lines if any(name.startswith(f"{module}.") for name in allowed.names)}
    assert sorted(module for module in lines.keys() - packages if not _is_below(module, allowed.names)) == []
    assert sorted(module for module in lines if _is_below(module, allowed.excepted)) == []


def main() -> None:
    """Print the lines that each kind of member loads."""
    for member in MEMBERS:
        lines, parts = loaded_lines(member), Counter[str]()
        for module, count in lines.items():
            depth = None if "-v" in sys.argv else 2 if module.startswith("replica_manager") else 1
            parts[".".join(module.split(".")[:depth])] += count
        title = member if member in ("witness", "rebft") else f"server, driver {member}"
        sys.stdout.write(f"{title}: {parts.total():,} lines in {len(lines)} modules\n")
        sys.stdout.writelines(f"{count:8,}  {part}\n" for part, count in sorted(parts.items()))


if __name__ == "__main__":
    main()
