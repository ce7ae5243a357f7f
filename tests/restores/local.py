"""What the back ends with real directories share: the operator's words, the incidents, and the look at the files."""

import copy
import itertools
import json
import shutil
import signal
from abc import ABC, abstractmethod
from pathlib import Path

from replica_manager.config.loader import load
from replica_manager.deploy.machine.cell import LocalCell, kill_and_wait
from replica_manager.system.processes import ProcessIdentity, send
from tests.restores.premises import traces_in
from tests.restores.record import Names
from tests.restores.service import request_for
from tests.restores.site import Site
from tests.restores.steps import COPY, DISTURBANCES, OTHER, ROTATIONS, SETTINGS, Step
from tests.restores.vault import Vault

ASK_NOTHING = ("backup", "state export", "standby follow", "server join", "recover", "service dump", "image add")
ASK_NOTHING += ("image build",)


class LocalWorld(ABC):
    """A part of a `World`."""

    has_files = True

    def __init__(self, directory: Path, vault: Vault | None, mode: str, determinism: str) -> None:
        self._directory, self._exported = directory, directory / "exported.state"
        self.sites = {name: Site(directory / name, vault, mode, determinism, name) for name in OTHER}
        self._last_writes: dict[str, tuple[str, int]] = {}
        self._versions, self._frozen = itertools.count(1), list[ProcessIdentity]()
        self._deletions = itertools.count()

    @abstractmethod
    def _await_return(self, cell: str) -> None:
        """Give a supervisor the time to bring server 1 back."""

    @abstractmethod
    def _await_steady_members(self) -> None:
        """Give the members the time to end by themselves. They would seem to be stopped by the next command."""

    def _prepare(self, step: Step) -> list[str]:
        """Make ready what a command needs, and return its words."""
        places = {"OTHER": self._directory / OTHER.get(step.cell, "b"), "DUMP": self._directory / "dump"}
        places["FILE"] = self._directory if step.has("--files") else self._exported
        places["LAST"] = self._last_writes.get(step.cell, ("", 1))[1]
        if step.has("DUMP"):
            shutil.rmtree(places["DUMP"], ignore_errors=True)
        if step.has("PROGRAM"):
            places["PROGRAM"] = self._program(next(self._versions))
        if step.fault == "freeze_server":
            self._frozen = [one for one in self._server_1(step.cell) if send(one, signal.SIGSTOP)]
        return [str(places.get(one, one)) for one in step.text.split()] + ["--yes"] * (step.command not in ASK_NOTHING)

    def _server_1(self, cell: str) -> list[ProcessIdentity]:
        return [one.identity for one in self.sites[cell].records() if one.name == "server 1"]

    def _program(self, version: int) -> Path:
        (directory := self._directory / "program").mkdir(exist_ok=True)
        (directory / "version").write_text(str(version))
        return directory

    def _suffer_incident(self, cell: str, text: str) -> None:
        site = self.sites[cell]
        match text:
            case "crash":
                site.cut_power()
            case _ if text in SETTINGS:
                site.premises.set_up(text)
                if text == "use_images":
                    site.must("image", "add", "list", str(self._program(0)))
            case _ if text in DISTURBANCES:
                site.premises.disturb(text)
                if text == "move" and self.members(cell):
                    self._await_steady_members()
            case _ if text in ROTATIONS:
                site.premises.rotate(text.split()[1])
            case "thin_out":
                site.premises.thin_out(next(self._deletions))
            case "damage_images":
                site.premises.damage_images()
            case "undo":
                site.premises.undo()
            case "copy_directory":
                site.premises.copy_directory()
                self.sites[COPY] = copy.copy(site)
                LocalCell.__init__(self.sites[COPY], load(site.premises.copy / site.file.name))
            case "remove_copy":
                self._remove_copy(self.sites.pop(COPY), site)
            case "crash_server":
                kill_and_wait(self._server_1(cell))
                self._await_return(cell)
            case "thaw":
                for one in self._frozen:
                    send(one, signal.SIGCONT)
                self._await_return(cell)
                self._await_steady_members()
            case "poison":
                (self._directory / "poison").write_bytes(request_for(self._last_writes.get(cell, ("", 0))[0]))
            case "cure":
                (self._directory / "poison").write_bytes(b"")
            case _:
                raise ValueError(text)

    def _remove_copy(self, copied: Site, original: Site) -> None:
        """The copy's members may be recorded in a `runtime_dir` that it shares."""
        if any(one.is_alive and one.log_path.is_relative_to(copied.file.parent) for one in copied.records()):
            copied.down()
        shutil.rmtree(original.premises.copy)

    def on_disks(self, cell: str) -> Names:
        return self.sites[cell].premises.traces()

    def dumped(self) -> Names:
        return traces_in(self._directory / "dump" / "list")

    def servers(self, cell: str) -> list[int]:
        return self.sites[cell].servers

    def loaded_disks(self, cell: str) -> frozenset[str]:
        return self.sites[cell].premises.loaded_disks()

    def kept_times(self, cell: str) -> set[str]:
        return self.sites[cell].premises.kept_times()

    def images(self, cell: str) -> dict[str, bool]:
        return self.sites[cell].premises.images()

    def order_count(self, cell: str) -> int:
        return self.sites[cell].premises.order_count()

    def keys(self, cell: str) -> dict[str, bytes]:
        return self.sites[cell].premises.keys()

    def strays(self, cell: str) -> list[str]:
        return self.sites[cell].premises.strays()

    def fingerprint(self, cell: str) -> dict[str, str]:
        return self.sites[cell].premises.fingerprint()

    def incarnation(self, cell: str) -> object:
        return [one.identity for one in self.sites[cell].records() if one.is_alive]

    def members(self, cell: str) -> frozenset[str]:
        return frozenset(one.name for one in self.sites[cell].records() if one.is_alive)

    def is_whole(self, cell: str) -> bool:
        return len(self.members(cell)) == len(self.sites[cell].servers) + 1  # a witness or the proxy

    def _records(self) -> dict[Path, str]:
        files = (self._directory / cell / f"spare.{role}.json" for cell in OTHER for role in ("standby", "primary"))
        return {one: one.read_text() if one.exists() else "" for one in files}

    def choices(self) -> object:
        records = (json.loads(one or "null") for one in self._records().values())
        return [one and (one["history"][:16], one["phase"], one["waits"]) for one in records]
