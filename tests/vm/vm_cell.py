"""A one-machine cell of real virtual machines or containers, driven by the commands that an operator types."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, TypeVar

from images.overlay import PROJECT_ROOT
from replica_manager.config.loader import load
from replica_manager.lab.cell import LocalCell, ignore, kill_and_wait, spare_command
from replica_manager.lab.cleanup import find_domains, find_marked
from replica_manager.lab.up import stored_config
from replica_manager.records.processes import Reporter
from replica_manager.system.processes import ProcessIdentity
from tests.waiting import BOOT_TIMEOUT_S

CellT = TypeVar("CellT", bound="OperatedCell")


CELL = """[cell]
name = "{name}"
f = 1
state_dir = "cell"
restart = "never"

[hypervisor]
cpu_weight_background = 1.0  # or boots wait for every load on this machine
driver = "{driver}"
image_dir = "{images}"

[timeouts]
boot_ms = 600_000
stall_start_ms = {stall_start_ms}
"""
STALL_START_MS = 15_000
"""An emulated machine that was just woken takes seconds to its first vote on busy processors.  Who is suspected
earlier is replaced, and the machine that boots for it slows all others further."""


class OperatedCell(LocalCell):
    """A cell that is started, stopped and asked for its events through the `spare` command line."""

    def __init__(self, file: Path) -> None:
        """Look at the cell of `file`, whoever wrote it."""
        super().__init__(load(file))

    # -- the operator's commands ---------------------------------------------------------------------------------

    def spare(self, *words: str, codes: Sequence[int] = (0,)) -> str:
        """Run a command of `spare` on this cell; return its standard output."""
        command = spare_command(*words, "-c", str(self.file))
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=BOOT_TIMEOUT_S, check=False
        )
        assert done.returncode in codes, f"{words} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
        return done.stdout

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

    def events(self, *kinds: str) -> list[dict[str, Any]]:
        """Return the events of these kinds that `spare events` prints, oldest first."""
        options = [word for kind in kinds for word in ("-k", kind)]
        return list(self.ask_spare("events", *options, "-n", "1000")["events"])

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

    def kill_server(self, server: int) -> None:
        """`kill -9` of a server's manager and of its machines, as if its host lost power."""
        machines = find_domains(self.paths, server).values()
        assert machines
        kill_and_wait([self.members()[f"server {server}"], *machines])


class VmCell(OperatedCell):
    """A cell of a test; its file is in a directory of its own."""

    def __init__(
        self, directory: Path, name: str, images: Path, sections: str, head: str = "", driver: str = "libvirt"
    ) -> None:
        """Write the cell's file.

        Args:
            directory: of the file and of the cell's state.
            name: of the cell; at most 24 characters.
            images: directory of the catalog.
            sections: TOML behind the common sections; `head`: before them.
            driver: of the hypervisor.
        """
        file = directory / "cell.toml"
        common = CELL.format(name=name, images=images, driver=driver, stall_start_ms=STALL_START_MS)
        if driver == "subprocess":
            common = common.replace("[hypervisor]\n", '[hypervisor]\nisolation = "none"\n')
        file.write_text(head + common + sections)
        super().__init__(file)


@contextmanager
def start_spare(log: Path, *words: str) -> "Iterator[subprocess.Popen[str]]":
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


def press_ctrl_c(process: "subprocess.Popen[str]") -> None:
    """Interrupt the foreground process group, as a terminal does."""
    os.killpg(process.pid, signal.SIGINT)


def running(cell: CellT) -> AbstractContextManager[CellT]:
    """Run `cell` for the duration of a block; see `LocalCell.running`."""
    return cell.running()
