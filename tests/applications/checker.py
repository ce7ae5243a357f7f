"""Runs programs on a real cell while that is disturbed, and compares each with its twin."""

import shutil
import subprocess
import time
import tomllib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import tomlkit

from replica_manager.deploy.machine.cell import spare_command
from replica_manager.deploy.machine.loopback_ports import free_port
from tests.applications.programs import Program
from tests.applications.twin import first_difference
from tests.vm.vm_cell import STALL_START_MS, cell_name
from tests.waiting import BOOT_TIMEOUT_S, until

DISTURBANCES = ("lie", "recovery", "stop")
_STEP_COUNT = 8
"""Each program takes this many steps before a disturbance, and after it."""
_PAUSE_S = 0.5
_SITE_KEYS = ("step", "secrets", "summary")
"""The template's keys that belong to its own application."""


class Cell:
    """A site from `spare service new`. Only commands touch it, so `program` may be that of an earlier release."""

    def __init__(self, directory: Path, program: Sequence[str] = ()) -> None:
        self._directory, self._program = directory, list(program) or spare_command()
        self.port = free_port()
        self.failures: list[str] = []
        """The output of each drill or recovery that has failed. The programs go on, to show what that has cost."""

    def _run(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = [*self._program, *words]
        options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.run(command, cwd=self._directory, text=True, timeout=BOOT_TIMEOUT_S, **options)

    def spare(self, *words: str) -> None:
        done = self._run(*words)
        assert done.returncode == 0, f"spare {' '.join(words)}: {done.returncode}\n{done.stdout}"

    @contextmanager
    def running(self, server: str | None, driver: str, images: Path) -> Iterator[None]:
        """`server` replaces what the template says about the kind of server."""
        self._directory.mkdir(parents=True)
        self.spare("service", "new", ".", "--from", "python", "--driver", driver)
        shutil.copy(Path(__file__).with_name("program_site.py"), self._directory / "site")
        name = f"programs-{cell_name()}"
        with self._editing("service.toml") as service:
            for key in _SITE_KEYS:
                service.pop(key, None)
            service |= {"name": name} | ({"server": server} if server else {})
            service["gunicorn"]["app"] = "program_site:application"
        with self._editing("spare.toml") as cell:
            cell["cell"]["name"], cell["service"]["image"] = cell_name(), name
            cell["hypervisor"] |= {"image_dir": str(images), "cpu_weight_background": 1.0}
            cell["timeouts"] |= {"boot_ms": 900_000, "stall_start_ms": STALL_START_MS}
            cell["gateway"] = {"address": f"127.0.0.1:{self.port}", "always": True}
            cell |= {"drills": {"enabled": True}, "recovery": {"interval_s": 0, "dissent_interval_s": 1}}
        try:
            self.spare("image", "build", ".")
            self.spare("deploy", "--yes")
            yield
        finally:
            self._run("undeploy", "--purge", "--yes")
            for built in images.glob(f"{name}-*"):
                shutil.rmtree(built)

    @contextmanager
    def _editing(self, name: str) -> Iterator[dict]:
        document = tomllib.loads((self._directory / name).read_text())
        yield document
        (self._directory / name).write_text(tomlkit.dumps(document))

    def disturb(self, kind: str, visit: Callable[[], None]) -> None:
        until(lambda: self._run("status").returncode == 0, "the cell is whole", BOOT_TIMEOUT_S)
        if kind == "stop":
            self.spare("deploy", "--stop", "--yes")
            self.spare("deploy", "--yes")
            return
        with ThreadPoolExecutor() as pool:
            command = pool.submit(self._run, *(["drill", "lie"] if kind == "lie" else ["recover"]), "--yes")
            while not command.done():
                visit()
        if command.result().returncode:
            self.failures.append(command.result().stdout)


def run_programs(port: int, programs: list[Program], disturb: Callable[[Callable[[], None]], None]) -> None:
    """Each program is one client. `disturb` gets a function that lets each take a step."""

    def each(action: Callable[[Program, int], None]) -> None:
        list(pool.map(action, programs, [port] * len(programs)))

    def visit() -> None:
        each(Program.step)
        time.sleep(_PAUSE_S)

    def steps(program: Program, port: int) -> None:
        for _ in range(_STEP_COUNT):
            program.step(port)

    with ThreadPoolExecutor(len(programs)) as pool:
        each(Program.begin)
        each(steps)
        disturb(visit)
        each(steps)
        each(Program.end)


def check(cell: Cell, seeds: Sequence[int], features: tuple[str, ...], kind: str) -> Iterator[tuple[Program, str]]:
    """Run these seeds together. Yield each program, with its first difference."""
    programs = [Program(seed, features) for seed in seeds]
    run_programs(cell.port, programs, lambda visit: cell.disturb(kind, visit))
    with ThreadPoolExecutor(4) as pool:
        yield from zip(programs, pool.map(first_difference, (one.exchanges for one in programs)), strict=True)
