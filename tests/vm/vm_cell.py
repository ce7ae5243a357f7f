"""A one-machine cell of real virtual machines or containers, driven by the commands that an operator types."""

import itertools
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

from images.catalog import Image
from images.overlay import PROJECT_ROOT
from replica_manager.admin.operations import take_checkpoint
from replica_manager.config.loader import load
from replica_manager.deploy.machine.cell import (
    LocalCell,
    byzantine_members,
    config_text,
    ignore,
    kill_and_wait,
    loopback_members,
    spare_command,
    write_config,
)
from replica_manager.deploy.machine.cleanup import find_domains, find_marked
from replica_manager.deploy.machine.up import stored_config
from replica_manager.records.processes import Reporter
from replica_manager.system.processes import ProcessIdentity
from tests.waiting import BOOT_TIMEOUT_S, until

STALL_START_MS = 15_000
"""On busy processors, a domain that was just resumed takes seconds to vote. It must not be replaced for that."""
_cell_numbers = itertools.count()


def cell_name() -> str:
    """Return a name that no other cell on this machine has. It determines the namespaces and the runtime directory."""
    return f"t-{os.getpid()}-{next(_cell_numbers)}"


def write_cell(file: Path, image: Image, driver: str = "lxc", **sections: Any) -> Path:
    """Write the file of a cell that can run beside others. `sections` add to the defaults, or replace their keys."""
    document = {
        "cell": {"name": cell_name(), "mode": "spare", "network": "loopback", "state_dir": "state", "restart": "never"},
        "service": {"image": image.image_id, "listen": "http"},
        "hypervisor": {
            "driver": driver,
            "isolation": "none" if driver == "subprocess" else None,
            "image_dir": image.directory.parent,
            "cpu_weight_background": 1.0,  # Otherwise boots wait for every other load on this machine.
        },
        "timeouts": {"boot_ms": 600_000, "stall_start_ms": STALL_START_MS},
    }
    for name, section in sections.items():
        document[name] = document[name] | section if name in document else section
    if document["cell"]["network"] != "loopback":
        members = ""
    elif document["cell"]["mode"] == "spare":
        members = loopback_members(is_http=True)
    else:
        members = byzantine_members(is_http=True, **document.pop("byzantine", {}))
    write_config(file, config_text(document) + members)
    return file


def new_cell_file(directory: Path) -> Path:
    """Return the path for a cell file in a directory of its own."""
    return directory / str(time.monotonic_ns()) / "cell.toml"


class OperatedCell(LocalCell):
    """A cell that is started and stopped through the `spare` command line."""

    def __init__(self, file: Path) -> None:
        """Look at the cell of `file`, whoever wrote it."""
        super().__init__(load(file))

    # -- the operator's commands ---------------------------------------------------------------------------------

    def spare(self, *words: str, codes: Sequence[int] = (0,)) -> str:
        """Run a command of `spare` on this cell; return its standard output."""
        return run_spare(self, *words, codes=codes).stdout

    def ask_spare(self, *words: str) -> Any:
        """Run a command and return its JSON."""
        return json.loads(self.spare(*words, "-o", "json"))

    def up(self, report: Reporter = ignore) -> None:
        """Start the cell."""
        self.spare("cell", "up")

    def down(self, report: Reporter = ignore, *, purge: bool = True) -> None:
        """Stop the cell and, unless `purge` is false, delete its state."""
        options = ("--purge", "--yes") if purge else ()
        if stored_config(self.paths.runtime_dir) is not None:
            # It may be the cell of an earlier test run that was killed and has its state elsewhere.
            self.spare("cell", "down", "--runtime-dir", str(self.paths.runtime_dir), *options)
        self.spare("cell", "down", *options)

    # -- looking -------------------------------------------------------------------------------------------------

    def domains(self, role: str) -> dict[str, dict[str, Any]]:
        """Return the domains with a role, each as its own server reports it."""
        return {name: row for name, row in self.rows().items() if row["role"] == role}

    def is_live(self, server: int, *, observer: int) -> bool:
        """Return whether another server sees this one as a live member."""
        return any(row["server"] == server and row["live"] for row in self.status(observer)["servers"])

    # -- violence ------------------------------------------------------------------------------------------------

    def members(self) -> dict[str, ProcessIdentity]:
        """Return the process of every member by its name, `server 0`."""
        return {record.name: record.identity for record in self.records()}

    def machines(self) -> list[ProcessIdentity]:
        """Return the processes of the virtual machines or containers."""
        return list(find_domains(self.paths).values())

    def kill_everything(self) -> list[ProcessIdentity]:
        """`kill -9` of every process of the cell, as a power cut would; return them."""
        victims = [*self.members().values(), *self.machines(), *find_marked(self.paths)]
        kill_and_wait(victims)
        return victims


@contextmanager
def start_spare(log: Path, *words: str) -> Iterator[subprocess.Popen[str]]:
    """Run `spare` in the background, in its own process group as a terminal does. Its output goes to `log`."""
    with log.open("w") as output:
        process = subprocess.Popen(
            # The jobs of a script's shell ignore Ctrl-C, and so would everything that the tests start.
            ["env", "--default-signal=INT", *spare_command(*words)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            text=True,
            cwd=PROJECT_ROOT,
            process_group=0,
        )
    try:
        yield process
    finally:
        if process.poll() is None:
            press_ctrl_c(process)
            process.wait(BOOT_TIMEOUT_S)


def press_ctrl_c(process: subprocess.Popen[str]) -> None:
    """Interrupt the foreground process group, as a terminal does."""
    os.killpg(process.pid, signal.SIGINT)


def running[CellT: "OperatedCell"](cell: CellT) -> AbstractContextManager[CellT]:
    """Run `cell` for the duration of a block; see `LocalCell.running`."""
    return cell.running()


def key_value_cell(directory: Path, image: Image, driver: str = "lxc", **sections: Any) -> OperatedCell:
    """Return a stopped cell with network namespaces that speaks the framed protocol."""
    sections |= {"cell": {"network": "namespaces"}, "service": {"listen": "framed"}}
    return OperatedCell(write_cell(new_cell_file(directory), image, driver, **sections))


def run_spare(cell: LocalCell, *words: str, codes: Sequence[int] | None = (0,)) -> subprocess.CompletedProcess[str]:
    """Run a command of `spare` on a cell. It must exit with one of `codes`, unless that is None."""
    command = spare_command(*words, "-c", str(cell.file))
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=BOOT_TIMEOUT_S)
    assert codes is None or done.returncode in codes, f"{words}: {done.returncode}\n{done.stdout}{done.stderr}"
    return done


def require_equal_states(cell: LocalCell) -> None:
    digests = take_checkpoint(cell.config, BOOT_TIMEOUT_S).digests
    assert (len(digests), len(set(digests.values()))) == (4, 1), digests


def miss_and_resume(cell: LocalCell, write: Callable[[], None]) -> None:
    """Kill server 1 with its domains, write without it, and check that it rejoins from its own disks."""
    write()
    killed_us = time.time_ns() // 1000
    kill_and_wait([cell.manager_process(1), *find_domains(cell.paths, 1).values()])
    write()
    until(lambda: not OperatedCell(cell.file).is_live(1, observer=0), "the cell goes on without server 1")
    run_spare(cell, "server", "join", "1")
    until(lambda: cell.is_whole() and not cell.status(0)["repair"], "redundancy is restored", BOOT_TIMEOUT_S)
    events = cell.events("domain_resumed", "filling_began")
    own = [event for event in events if event["server"] == 1 and event["at_us"] > killed_us]
    assert [event["kind"] for event in own] == ["domain_resumed"] * 2
    assert all(event["data"]["updates"] for event in own)
    write()


def inside(cell: LocalCell, domain: str) -> list[str]:
    """Return the beginning of a command that runs as root in a container."""
    return ["nsenter", "--all", "--root", "--wd", f"--target={cell.domain_pid(domain)}"]
