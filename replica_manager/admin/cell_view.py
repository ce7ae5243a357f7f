"""Queries the status of every server and merges the responses into one view of the cell."""

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from replica_manager.admin.control_client import ControlClient
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, ControlUnavailable
from replica_manager.protocol.health import SERVES, Effect
from replica_manager.records.processes import ProcessRecords, find_supervisor

ASK_TIMEOUT_S = 5.0
COMING = ("starting", "restarting", "returning", "learning")
"""States of a server that is not serving yet but is expected to."""


@dataclass(frozen=True, slots=True)
class CellView:
    """The status of a cell at one moment."""

    config: Config
    answers: Mapping[int, Mapping[str, Any]]
    """The response to `status`, by server id."""
    silent: Mapping[int, ControlError]
    """The error for each server that did not respond, by server id."""
    witnesses: Mapping[int, str] = field(default_factory=dict)
    """By witness id: `running`, `ended`, or `elsewhere` if `spare cell up` did not start it on this machine."""
    elsewhere: Sequence[int] = ()
    """Servers on other hosts. They cannot be queried, so their state comes from the local servers' responses."""
    keeper: str = "none"
    """State of the supervisor: `running`, or `none`, in which case members that exit are not restarted."""

    @property
    def state(self) -> str:
        """The state of the whole cell as a client sees it: `serving`, `degraded`, one of `COMING`, or `not_serving`."""
        states = [str(answer.get("state")) for answer in self.answers.values()]
        is_whole = not self.silent and "ended" not in self.witnesses.values() and not self._lost_elsewhere()
        if states and is_whole and all(state == "serving" for state in states):
            return "serving"
        if any(state in SERVES for state in states):
            return "degraded"
        return next((state for state in COMING if state in states), "not_serving")

    @property
    def faults_tolerated_now(self) -> int | None:
        """The lowest fault tolerance that any serving server reports.

        The value is 0 if no server is serving, and None if the serving servers run a release that does not report it.
        """
        serving = [answer for answer in self.answers.values() if answer.get("state") in SERVES]
        figures: list[int] = [answer["faults_tolerated_now"] for answer in serving if "faults_tolerated_now" in answer]
        return min(figures, default=None if serving else 0)

    def conditions(self) -> list[Mapping[str, str]]:
        """Return the health conditions that the servers report, without duplicates, most severe first."""
        found = {one["text"]: one for answer in self.answers.values() for one in answer.get("conditions", ())}
        return [one for effect in Effect for one in found.values() if one["effect"] == effect]

    def state_of(self, server: int) -> str:
        """Return the state that a server reports, or `no answer`. A remote server is `elsewhere` or `not live`."""
        if server in self.elsewhere:
            return "not live" if server in self._lost_elsewhere() else "elsewhere"
        return str(self.answers.get(server, {}).get("state", "no answer"))

    def _lost_elsewhere(self) -> Sequence[int]:
        rows = self.newest.get("servers", ())
        return [row["server"] for row in rows if row["server"] in self.elsewhere and not row.get("live")]

    @property
    def is_timeout(self) -> bool:
        """Whether no server responded and at least one timed out, rather than refusing the connection."""
        return not self.answers and any(isinstance(error, ControlTimeout) for error in self.silent.values())

    @property
    def newest(self) -> Mapping[str, Any]:
        """The status of the server that has delivered the most log entries; empty if no server responded."""
        return max(self.answers.values(), key=lambda answer: int(answer.get("delivered") or 0), default={})

    def domains(self) -> Sequence[Mapping[str, Any]]:
        """Return one row per domain, taken from the server that hosts the domain if that server responded."""
        rows: dict[str, Mapping[str, Any]] = {}
        for server, answer in self.answers.items():
            for row in answer.get("domains", ()):
                if row["domain"] not in rows or row.get("server") == server:
                    rows[row["domain"]] = row
        return [rows[domain] for domain in sorted(rows)]


def look(config: Config) -> CellView:
    """Query the status of all of the cell's servers on this machine, in parallel."""
    paths = CellPaths.of(config)
    servers = servers_here(config)

    def ask(server: int) -> Mapping[str, Any] | ControlError:
        try:
            with ControlClient(paths.control_socket(server), ASK_TIMEOUT_S) as client:
                answer = client.call("status")
        except ControlError as error:
            return error
        return answer if isinstance(answer, dict) else ControlUnavailable(f"server {server} returned an invalid status")

    with ThreadPoolExecutor(max_workers=max(1, len(servers))) as pool:
        results = dict(zip(servers, pool.map(ask, servers), strict=True))
    return CellView(
        config,
        {server: result for server, result in results.items() if isinstance(result, Mapping)},
        {server: result for server, result in results.items() if isinstance(result, ControlError)},
        _witnesses(config, paths),
        [server.id for server in config.server if server.id not in servers],
        "running" if find_supervisor(paths) is not None else "none",
    )


def servers_here(config: Config) -> Sequence[int]:
    """Return the servers that run or have run on this machine. Only these have a control socket or files here."""
    paths, known = CellPaths.of(config), [server.id for server in config.server]
    if config.cell.kind == "one-machine":
        return known
    return [one for one in known if paths.state("server", one).exists() or paths.runtime("server", one).exists()]


def _witnesses(config: Config, paths: CellPaths) -> Mapping[int, str]:
    """Return the state of each witness from its process record, because a witness has no control socket."""
    found = {one.id: "elsewhere" for one in config.witness}
    for record in ProcessRecords(paths.processes).read():
        if record.kind == "witness" and record.member in found:
            found[record.member] = "running" if record.is_alive else "ended"
    return found


def find_hung(config: Config) -> Mapping[int, ControlError]:
    """Return the servers whose status query times out, each with its error."""
    return {server: error for server, error in look(config).silent.items() if isinstance(error, ControlTimeout)}


def connect_to_servers(
    config: Config, timeout_s: float, hung: Mapping[int, ControlError] | None = None
) -> Iterator[tuple[int, ControlClient]]:
    """Yield a connection to each reachable server in turn. Each connection is closed before the next is opened.

    Args:
        config: the complete configuration.
        timeout_s: the timeout for each response.
        hung: unresponsive servers. They are tried last, because one could accept a command and never report the result.
            If None, they are detected now.

    Raises:
        ControlUnavailable: no server accepts a connection.
    """
    paths = CellPaths.of(config)
    is_answered = False
    hung = find_hung(config) if hung is None else hung
    for server in sorted(config.server, key=lambda one: one.id in hung):
        try:
            client = ControlClient(paths.control_socket(server.id), timeout_s)
        except ControlUnavailable:
            continue
        with client:
            is_answered = True
            yield server.id, client
    if not is_answered:
        raise ControlUnavailable(
            f"no server of cell {config.cell.name} responds", "start the cell with `spare cell up`"
        )
