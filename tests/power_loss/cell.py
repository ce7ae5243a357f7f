"""A cell whose power can be cut: each member has a disk of its own, which is shut down without a flush."""

import json
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal

from benchmarks.chaos.disk_faults import cut_off, fill
from replica_manager.admin.commands import Checkpoint
from replica_manager.admin.operations import take_checkpoint
from replica_manager.config.loader import load
from replica_manager.config.paths import MemberKind
from replica_manager.deploy.machine.cell import LocalCell, ignore, kill_and_wait, loopback_members, spare_command
from replica_manager.deploy.machine.cleanup import find_domains
from replica_manager.deploy.machine.state_disks import attach_state_disks, detach_state_disks, find_state_disks
from replica_manager.system.processes import send, wait_for, wait_until_ended

Driver = Literal["subprocess", "libvirt"]

BOOT_S = 600.0
"""Longest start of a cell: emulated machines boot for minutes on a busy machine."""
POLL_S = 0.05
SHUTDOWN_SPREADS_S = (0.0, 0.05, 0.5, 3.0)
"""From the first signal to the last one."""
DISK_MIB = {"subprocess": 64, "libvirt": 512}

HEAD = """# Made by the power-loss test.
fault_injection = true
[cell]
name = "{name}"
network = "{network}"
state_dir = "state"
{runtime_dir}state_disk_mib = {disk_mib}
durability = "{durability}"
restart = "{restart}"
[limits]
log_entries_max = {log_entries_max}
[updates]
refresh_updates_max = {refresh_updates_max}
[timeouts]
boot_ms = 600_000
"""
SUBPROCESS = """[service]
listen = "framed"
command = ["{python}", "-P", "-m", "exec_wrapper", "--link", "unix:{{channel}}", "exec_wrapper.examples.key_value",
    "--directory", "{{disk}}"]
[hypervisor]
driver = "subprocess"
isolation = "none"
"""
LIBVIRT = """[service]
listen = "framed"
image = "key-value"
[hypervisor]
image_dir = "{images}"
"""


def write_cell_file(
    file: Path,
    name: str,
    driver: Driver,
    durability: str,
    log_entries_max: int,
    images: Path,
    refresh_updates_max: int,
    *,
    is_supervised: bool = False,
) -> None:
    """Write the configuration of a cell with f = 1 and a witness."""
    is_local = driver == "subprocess"
    text = HEAD.format(
        name=name,
        network="loopback" if is_local else "namespaces",
        runtime_dir='runtime_dir = "run"\n' if is_local else "",
        disk_mib=DISK_MIB[driver],
        durability=durability,
        restart="always" if is_supervised else "never",
        log_entries_max=log_entries_max,
        refresh_updates_max=refresh_updates_max,
    )
    text += SUBPROCESS.format(python=sys.executable) if is_local else LIBVIRT.format(images=images)
    file.write_text(text + (loopback_members() if is_local else ""))


class PowerCell(LocalCell):
    """A cell with the ways in which its hosts can lose power or shut down."""

    call_timeout_s = 30.0

    def __init__(self, file: Path) -> None:
        """Look at the cell of `file`."""
        super().__init__(load(file))
        # Whose log is not synced is asked for after every cut.
        self._accepts = () if self.config.cell.durability == "sync" else ("--accept-loss",)

    # -- power ---------------------------------------------------------------------------------------------------

    def start_up(self, log: Path) -> subprocess.Popen[bytes]:
        """Begin `spare cell up` beside this process; its outputs are added to `log`."""
        with log.open("ab") as output:
            return subprocess.Popen(
                spare_command("cell", "up", "-c", str(self.file), *self._accepts),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                process_group=0,
            )

    def cut_power(self, chance: random.Random) -> None:
        """Shut down every disk without a flush and kill every process; `chance` decides which comes first.

        In between nothing can be acknowledged: who cannot write says nothing any more.
        """
        disks = [partial(cut_off, disk) for disk in find_state_disks(self.paths)]
        # Managers before domains: nobody notices a power cut that a neighbour died of.
        managers = [record.identity for record in self.records() if record.is_alive]
        kills = [partial(send, victim, signal.SIGKILL) for victim in (*managers, *self.processes())]
        chance.shuffle(disks)
        for step in (*disks, *kills) if chance.random() < 0.5 else (*kills, *disks):
            step()
        while victims := [*self.processes(), *find_domains(self.paths).values()]:
            # Containers, and whatever was started in the meantime.
            kill_and_wait(victims)
        for directory in find_state_disks(self.paths):
            cut_off(directory)  # mounted in the meantime; twice does no harm
        detach_state_disks(self.paths, ignore)
        self._copy_disks()

    def shut_down(self, chance: random.Random) -> None:
        """Send SIGTERM to every process, in random order and spacing, as hosts do that shut down."""
        victims, spread_s = self.processes(), chance.choice(SHUTDOWN_SPREADS_S)
        chance.shuffle(victims)
        for victim in victims:
            time.sleep(chance.uniform(0, 2 * spread_s / len(victims)))  # the spacing is what the round is about
            send(victim, signal.SIGTERM)
        while victims := self.processes():
            for victim in victims:
                send(victim, signal.SIGTERM)
            wait_until_ended(victims, patience_s=60.0)

    def fill_disks(self, seconds: float) -> None:
        """Keep the disks of all members full for so long, like a runaway log that takes whatever becomes free."""
        fillings, end_s = set(), time.monotonic() + seconds
        while time.monotonic() < end_s:
            fillings |= {fill(directory) for directory in find_state_disks(self.paths)}
            time.sleep(POLL_S)
        for filling in fillings:
            filling.unlink()

    def _copy_disks(self) -> None:
        """Go on with copies of the disks.

        A mount namespace that somebody made meanwhile, for another cell perhaps, may still have the file systems that
        were shut down; mounted again from the same file they would be the same ones.
        """
        for image in self.paths.state_dir.glob("*.ext4"):
            copy = image.with_name(f"{image.name}.new")
            subprocess.run(["cp", "--preserve=mode", "--sparse=always", str(image), str(copy)], check=True)
            copy.replace(image)

    def write_back(self) -> None:
        """Have the kernel write what it holds, as it does by itself every few seconds."""
        for directory in find_state_disks(self.paths):
            subprocess.run(["sync", "-f", str(directory)], check=True)

    @property
    def disk_count(self) -> int:
        """How many members are on disks that can be cut off."""
        return len(find_state_disks(self.paths))

    def start_members(self, members: Sequence[tuple[MemberKind, int]]) -> None:
        """Start some members alone, on their disks."""
        attach_state_disks(self.config, ignore)
        self.network.up(ignore)
        for directory in (self.paths.runtime_dir, *(self.paths.runtime(kind, member) for kind, member in members)):
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        for kind, member in members:
            self.start_member(kind, member, *self._accepts)

    def kill_member(self, kind: MemberKind, member: int) -> None:
        """`kill -9` of one member's process."""
        kill_and_wait([self.record(f"{kind} {member}").identity])

    def kill_domain(self, domain: str) -> None:
        """`kill -9` of what runs a domain."""
        word = f"{domain}.sock".encode()
        for process in self.processes():
            arguments = Path(f"/proc/{process.pid}/cmdline").read_bytes()
            is_domain = b"exec_wrapper" in arguments or b"qemu-system" in arguments
            if is_domain and (word in arguments or f"guest={domain}".encode() in arguments):
                send(process, signal.SIGKILL)

    # -- looking -------------------------------------------------------------------------------------------------

    def wait_for_states(self, is_wanted: Callable[[list[str]], bool], limit_s: float) -> None:
        """Return when the servers' states are as wanted.

        Raises:
            TimeoutError: they are not in time.
        """
        if not wait_for(lambda: is_wanted(self.states()), limit_s):
            raise TimeoutError(f"servers are {', '.join(self.states())} after {limit_s:g} s")

    def domains(self, role: str) -> list[str]:
        """Return the domains of a role, in the words of server 0."""
        return [str(row["domain"]) for row in self.ask(0).get("domains", ()) if row["role"] == role]

    def checkpoint(self) -> Checkpoint:
        """Compare the states of all domains."""
        return take_checkpoint(self.config, BOOT_S)

    def last_event(self, kind: str) -> dict[str, Any]:
        """Return the newest event of a kind in the file of server 0; empty if there is none."""
        mark = f'"{kind}"'
        found: dict[str, Any] = {}
        for server in self.config.server:
            path = self.paths.event_file(server.id)
            if path.exists():
                lines = [json.loads(line) for line in path.read_text().splitlines() if mark in line]
                found = lines[-1] if lines and lines[-1].get("at_us", 0) >= found.get("at_us", 0) else found
        return found
