"""Waits until a newly started cell serves, and reports its progress."""

import re
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from replica_manager.admin.control_client import ControlClient
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.deploy.machine.member_process import ending, tail_of
from replica_manager.deploy.machine.restart_plan import require_no_outage
from replica_manager.protocol.applying import STANDBY
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, ProcessError
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.health import OF_BACKGROUND_WORK, SERVES, UNAPPLIED_UPDATE, Effect, Kind
from replica_manager.protocol.status import Domain, Status
from replica_manager.records.processes import ProcessRecord, Reporter
from replica_manager.system.host_load import LoadTimer
from replica_manager.system.processes import reap

POLL_S = 0.1
ASK_TIMEOUT_S = 5.0
STARTING = Status.of(state="starting")
"""Stands for a server that does not answer yet."""
_GENERATION = re.compile(r"\.g\d+")
_BOOT_HINT = "a domain is still booting: see `spare logs -d DOMAIN`, or raise [timeouts] boot_ms"
_HINTS = {
    "returning": (
        "every server of the last configuration must start; use `spare deploy --without N` to continue without "
        "one that is permanently lost, after checking that the cell does not serve elsewhere"
    ),
    "restarting": (
        "a domain has not restarted from its disk: see `spare logs -d DOMAIN`, `spare events`, and "
        '"The disks are empty" in the runbook'
    ),
    "learning": (
        "no serving server can send it the state; after `spare deploy --stop`, `spare deploy --accept-loss` continues "
        "with the remaining logs, and the writes that they lack are lost"
    ),
}
"""The hint for a server that is stuck, by member state."""


def wait_until_serving(
    config: Config,
    records: Sequence[ProcessRecord],
    report: Reporter,
    limit_s: float,
    *,
    may_be_degraded: bool = False,
    is_paused: bool = False,
    is_upgrade: bool = False,
) -> str:
    """Wait until every server reports that it is serving. Return `serving`, `degraded` or `standby`.

    After a restart, the service may be back before its redundancy is. If the timeout expires while at least one server
    serves and the others serve or are learning, the result is `degraded` and the repair continues.

    Args:
        records: the processes of all members.
        report: receives a line for every change.
        limit_s: longest time without progress on any server. It is extended on an overloaded host.
        may_be_degraded: accept degraded servers at once, because a server is known to be missing.
        is_paused: wait only until the servers take commands, because they refuse clients.
        is_upgrade: with `is_paused`, also wait for all replicas, and return `serving` if they are there.

    Raises:
        ProcessError: a member exited.
        ControlTimeout: the cell did not serve in time. The hint explains what it is waiting for.
    """
    paths = CellPaths.of(config)
    servers = [record for record in records if record.kind == "server"]
    shown: dict[int, str] = {}
    reached: set[tuple[int, str]] = set()
    timer = LoadTimer(limit_s)
    while True:
        for record in records:
            require_alive(record)
        answers = {server.member: _ask(paths.control_socket(server.member)) for server in servers}
        for server in servers:
            progress = progress_of(server.member, answers[server.member])
            if progress != shown.get(server.member):
                report(f"{server.name}: {progress}")
                shown[server.member] = progress
            # Ignore generation numbers: new domains that keep failing at the same step are not progress.
            step = (server.member, _GENERATION.sub("", progress) + str(answers[server.member].importing))
            if step not in reached:
                reached.add(step)
                timer.restart()
        require_no_outage(answers.values())
        is_refusing = is_paused or any(answer.is_retired for answer in answers.values())
        if is_refusing and all(answer.takes_commands or answer.needs_key for answer in answers.values()):
            if is_upgrade and all(map(_has_all_replicas, answers.values())):
                return "serving"
            if not (is_upgrade and timer.left_s()):
                return "degraded"
        states = {answer.state for answer in answers.values()}
        if STANDBY in states and states <= {STANDBY, "learning"}:
            return STANDBY
        if STANDBY in states and states <= {STANDBY, *SERVES}:  # a server has missed the promotion
            return "degraded"
        # With `pbft` and `rebft`, a server that has lost its log waits for the operator to order a new key.
        able = {answer.state for answer in answers.values() if not answer.needs_key}
        is_incomplete = may_be_degraded or any(answer.needs_key for answer in answers.values())
        is_incomplete |= _is_waiting_useless(config, answers.values())
        if states == {"serving"} or (is_incomplete and able and able <= set(SERVES)):
            return "serving" if states == {"serving"} else "degraded"
        if not timer.left_s():
            if states & set(SERVES) and states <= {*SERVES, "learning"}:
                return "degraded"
            raise _late(servers, answers, shown, limit_s)
        time.sleep(POLL_S)


def _has_all_replicas(status: Status) -> bool:
    is_missing = status.has_condition(Kind.REPLICA_MISSING) or status.has_condition(Kind.SERVER_MISSING)
    return status.takes_commands and not is_missing


def _late(
    servers: Sequence[ProcessRecord], answers: Mapping[int, Status], shown: Mapping[int, str], limit_s: float
) -> ControlTimeout:
    late = next(server for server in servers if shown[server.member] != "serving")
    message = f"{late.name} is not serving after {limit_s:g} s: {shown[late.member]}"
    state = answers[late.member].state
    hint = _HINTS.get(state) or (_BOOT_HINT if " boots" in shown[late.member] else "")
    if any(map(_has_unapplied_update, answers.values())):
        hint = UNAPPLIED_UPDATE.text
    return ControlTimeout(message, hint or tail_of(Path(late.log), late.log_offset))


def _is_waiting_useless(config: Config, answers: Collection[Status]) -> bool:
    """Return whether the cell has problems, and all of them are of kinds that waiting does not cure."""
    conditions = [condition for answer in answers for condition in answer.conditions]
    kinds = {condition.kind for condition in conditions if condition.effect != Effect.WARNING}
    lasting = {UNAPPLIED_UPDATE.kind, Kind.WARM_UP_FAILED, Kind.REQUESTS_FAILING, Kind.REPLICAS_SPLIT}
    lasting |= {*OF_BACKGROUND_WORK, Kind.PLAIN_VOTES}
    is_repairing = config.cell.repair == "immediate" or any(answer.repair for answer in answers)
    if not is_repairing and any(map(_has_vacancy, answers)):
        lasting.add(Kind.REPLICA_MISSING)
    if not is_repairing and Kind.REPLICA_DAMAGED in kinds:
        lasting |= {Kind.REPLICA_DAMAGED, Kind.REPLICA_MISSING}
    return bool(kinds) and kinds <= lasting


def _has_vacancy(answer: Status) -> bool:
    """Return whether a server has only one domain."""
    return sum(domain.role != "retired" for domain in answer.own_domains) == 1


def require_warm(config: Config) -> None:
    """Raise `ProcessError` with the service's last output if its warm-up has failed on a local server."""
    paths = CellPaths.of(config)
    for server in config.server:
        answer = _ask(paths.control_socket(server.id))
        failures = [condition.text for condition in answer.conditions if condition.kind == Kind.WARM_UP_FAILED]
        if failures and answer.own_domains:
            message = f"the cell {config.cell.name} is running, but {failures[0]}"
            raise ProcessError(message, tail_of(paths.console(answer.own_domains[0].domain)))


def _has_unapplied_update(answer: Status) -> bool:
    return answer.has_condition(UNAPPLIED_UPDATE.kind)


def require_alive(record: ProcessRecord) -> None:
    """Raise `ProcessError` with the end of its log if a process has exited."""
    if not record.is_alive:
        how = ending(reap(record.identity.pid))
        raise ProcessError(f"{record.name} exited{how}", tail_of(Path(record.log), record.log_offset))


def _ask(socket: Path) -> Status:
    if not socket.exists():
        return STARTING
    try:
        with ControlClient(socket, ASK_TIMEOUT_S) as client:
            return client.call(Control.status())
    except ControlError:
        return STARTING


def progress_of(server: int, answer: Status) -> str:
    """Describe a server's state and what it is waiting for."""
    state = answer.state
    own = [row for row in answer.domains if row.server == server]
    repair, imported = answer.repair, answer.importing
    if imported:
        share = 100 * imported.parts // imported.parts_total
        return f"{state}; {imported.domain} is loading the imported state, {share} %"
    if _has_unapplied_update(answer):
        return f"{state}; {UNAPPLIED_UPDATE.text}"
    if state == "returning" and answer.waits_for:
        return f"{state}; waiting for " + ", ".join(f"server {number}" for number in answer.waits_for)
    if state == "not_serving" and answer.conditions:
        return f"{state}; {answer.conditions[0].text}"
    if state in ("learning", "degraded") and repair:
        parts = f" {repair.parts} of {repair.parts_total}" if repair.parts_total else ""
        return f"{state}; {repair.domain} {repair.step}{parts}"
    if state not in ("starting", "restarting") or not own:
        return state
    there = [row for row in own if row.role != "retired"]
    return f"{state}; " + ", ".join(f"{row.domain} {_readiness(row)}" for row in there)


def _readiness(row: Domain) -> str:
    return "boots" if "starting" in (row.role, row.power) else "is ready"
