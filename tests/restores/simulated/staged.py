"""The back end of a single cell on which the real commands run, with real files and a model of the processes.

The servers have no sockets, so a command that must ask one is refused, except for `recover` and an export.
"""

import asyncio
import contextlib
import functools
import json
import os
import random
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import pytest
from click.testing import CliRunner

from agreement.errors import StorageError
from replica_manager.admin import trusted
from replica_manager.admin.byzantine import operations
from replica_manager.cli.options import Settings
from replica_manager.cli.root import spare
from replica_manager.config.schema import Config
from replica_manager.deploy.machine import apply, loopback_ports, proxy_process, up
from replica_manager.deploy.machine import cell as local_cell
from replica_manager.deploy.machine.cell import LocalCell, kill_and_wait
from replica_manager.deploy.machine.network.cell_network import network_of
from replica_manager.deploy.machine.supervisor import supervisor
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, ControlUnavailable, RequestRefused
from replica_manager.records.processes import find_supervisor
from replica_manager.records.state_files.state_disk import StateFileWriter
from replica_manager.records.state_files.state_file import StateHead
from replica_manager.server.storage import stable_log
from tests.restores import mover
from tests.restores.local import LocalWorld
from tests.restores.premises import traces_in
from tests.restores.record import Names
from tests.restores.service import name_in, request_for
from tests.restores.simulated import builder, recovery
from tests.restores.simulated.machine import Machine, Process
from tests.restores.simulated.server import Server
from tests.restores.steps import Step
from tests.restores.world import Reply, Result
from tests.scratch import scratch_directory

_port = functools.cache(lambda _number: loopback_ports.free_port())


class Supervisor(Process):
    """SPARE's supervisor without its loop."""

    def __init__(self, config: Config) -> None:
        super().__init__()
        self._config = config
        with contextlib.suppress(ControlError):
            supervisor._renew(config)

    def restart(self, server: int) -> None:
        async def start() -> None:
            real = supervisor.Supervisor(self._config, network_of(self._config), lambda *_: None)
            real._starting["server", server], real._take_up = None, lambda *_: None
            real._start(("server", server))

        asyncio.run(start())


@contextlib.contextmanager
def staged_world(draw: random.Random, mode: str) -> Iterator[StagedWorld]:
    with scratch_directory() as directory, pytest.MonkeyPatch.context() as patch:
        numbers = iter(range(100))
        patch.setattr(local_cell, "free_port", lambda: _port(next(numbers)))
        patch.setattr(stable_log, "LOOK_S", 0, raising=False)  # No time passes here.
        patch.setenv("XDG_STATE_HOME", str(directory / "home"))
        world = StagedWorld(directory, draw, mode)
        for replacement in (*world.replacements(), *mover.REPLACEMENTS):
            patch.setattr(*replacement)
        with contextlib.closing(world):
            yield world


class StagedWorld(LocalWorld):
    """A `WorldOfFiles`."""

    def __init__(self, directory: Path, draw: random.Random, mode: str) -> None:
        super().__init__(directory, None, mode, "strict")
        self._draw, self._machine = draw, Machine(directory / "proc", self._start)
        self._fault = ""

    def replacements(self) -> list[tuple[object, str, object]]:
        """Return what stands in for each conversation of a command with the members."""
        return [
            *self._machine.replacements(),
            *builder.replacements(self._draw),
            (up, "wait_until_serving", self._await_service),
            (up, "confirm_import", lambda *_: None),
            (proxy_process, "wait_until_listening", lambda _: None),
            (apply, "plan_members", lambda *_, **__: []),
            (trusted, "recover", self._recover),
            (operations, "require_service", self._admit),
            (operations, "_require_no_split", lambda *_: None),
            (operations.Snapshot, "compared", lambda *_: None),
            (operations, "replace_domain", self._replace_domain),
        ]

    def close(self) -> None:
        for process in self._machine.processes.values():
            if process.is_alive:
                process.end(is_clean=False)

    # -- the members -------------------------------------------------------------------------------------------

    def _start(self, command: Sequence[str], environment: Mapping[str, str]) -> Process:
        kind, *words = command[command.index("replica_manager") + 1 :]
        if kind == "cell":
            return Supervisor(up.stored_config(Path(words[-1])))
        if kind != "server":
            return Process()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "environ", {**os.environ, **environment})
            try:
                config = Settings(Path(words[words.index("--config") + 1])).load(suits_every_mode=True)
                return Server(config, int(words[words.index("--id") + 1]), words)
            except ControlError, StorageError, OSError:
                (failed := Process()).end(is_clean=False)
                return failed

    def _running(self, config: Config) -> dict[int, Server]:
        """Return the servers that a command with this configuration reaches. Each first looks at its log."""
        records = (one for one in LocalCell(config).records() if one.kind == "server" and one.is_alive)
        found = {one.member: self._machine.processes[one.identity.pid] for one in records}
        for server in found.values():
            server.catch_up(max((one.items for one in found.values()), key=len))
        return {number: server for number, server in found.items() if server.is_alive and not server.is_frozen}

    def _serving(self, config: Config) -> dict[int, Server]:
        found = {number: server for number, server in self._running(config).items() if server.has_domain}
        return found if len(found) >= len(config.server) - 1 else {}

    def _await_service(self, config: Config, *_: object, **__: object) -> str:
        if len(self._serving(config)) < len(config.server):
            raise ControlTimeout(f"the cell {config.cell.name} does not serve, because a server lacks its files")
        return "serving"

    def _await_return(self, cell: str) -> None:
        site = self.sites[cell]
        if identity := find_supervisor(site.paths):
            self._machine.processes[identity.pid].restart(1)
            if (server := self._running(site.config).get(1)) and self._serving(site.config) and not server.has_domain:
                server.renew()

    def _await_steady_members(self) -> None:
        self._running(self.sites["a"].config)

    # -- commands ----------------------------------------------------------------------------------------------

    def run(self, step: Step, meanwhile: Callable[[], object]) -> Result:
        """No command is killed, because its handlers would still run."""
        site, words = self.sites[step.cell], self._prepare(step)
        self._fault = step.fault
        meanwhile()
        if step.command == "state export":
            return self._export(site.config)
        done = CliRunner().invoke(spare, [*words, "-c", str(site.file)], catch_exceptions=False)
        return Result(done.exit_code, re.sub(rf"\b([ab])-{os.getpid()}\b", r"\1", done.output))

    def _export(self, config: Config) -> Result:
        if not (servers := list(self._serving(config).values())):
            return Result(4, "error: no server answers")
        head = StateHead(config.cell.name, "list", 1, config.limits.state_part_bytes_max, 1, 0)
        with contextlib.closing(StateFileWriter(self._exported, may_overwrite=True)) as writer:
            writer.begin(head)
            writer.add(json.dumps(servers[0].items).encode(), is_last=True)
            writer.finish()
        return Result(0, "")

    def _admit(self, config: Config) -> None:
        if not (servers := list(self._serving(config).values())):
            raise ControlUnavailable("no server answers")
        if not servers[0].admit("recover"):
            raise RequestRefused("refused", "the audit log cannot be written")
        if self._fault == "kill_server":
            kill_and_wait(self._server_1("a"))

    def _recover(self, config: Config, *_: object, **__: object) -> object:
        self._admit(config)
        servers = self._serving(config)
        if 0 not in servers:
            raise ControlTimeout("recovery 1 has not finished")
        return recovery.recover(self._draw, lambda one: servers[one].renew(), loses_server=1 not in servers)

    def _replace_domain(self, config: Config, server: int, *_: object) -> None:
        if server not in (servers := self._serving(config)):
            raise ControlUnavailable(f"server {server} does not answer")
        servers[server].renew()

    # -- the rest of `WorldOfFiles` ----------------------------------------------------------------------------

    def suffer(self, step: Step) -> None:
        self._suffer_incident(step.cell, step.text)

    def write(self, cell: str, name: str, *, is_expected: bool) -> Reply | None:
        if not (servers := list(self._serving(self.sites[cell].config).values())):
            return None
        items = [*servers[0].items, request_for(name).hex()]
        for server in servers:
            server.catch_up(items)
        return Reply("a", len(items), Names(map(name_in, items)))

    def status(self, cell: str) -> dict:
        count = len(self._serving(self.sites[cell].config))
        return {"state": "serving" if count == len(self.servers(cell)) else "degraded" if count else "down"}

    def saved(self, cell: str) -> Names:
        return traces_in(self._exported)

    def programs(self, cell: str) -> dict[int, set[str]]:
        return {}

    def is_followed(self, cell: str) -> bool:
        return False

    def eventually(self, condition: Callable[[], object]) -> bool:
        return bool(condition())
