"""Brings the members of a running one-machine cell up to date with the cell file and with the installed release.

The plan depends only on what the members report, so an interrupted command can be repeated.
"""

import signal
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from agreement.identifiers import MemberId
from replica_manager.admin.cell_view import ASK_TIMEOUT_S, ask_status, look
from replica_manager.admin.commands import TIMEOUT_S, send_command
from replica_manager.admin.connections import connect, members_of
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.members import in_parallel
from replica_manager.admin.operations import prepare_stop
from replica_manager.config.applied import store_applied_by
from replica_manager.config.changes import WHOLE_CELL
from replica_manager.config.paths import CellPaths, MemberKind, key_directory
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import has_unsigned_keys
from replica_manager.deploy.errors import STILL_PAUSED
from replica_manager.deploy.hosts.settings import ALL_AT_ONCE, fixed_changes, value_of
from replica_manager.deploy.interface import Operator
from replica_manager.deploy.machine.directories import claim, require_own, require_unmoved
from replica_manager.deploy.machine.member_process import member_command, published_addresses, start_member
from replica_manager.deploy.machine.network.cell_network import network_of
from replica_manager.deploy.machine.proxy_process import proxy_command, restart_proxy
from replica_manager.deploy.machine.readiness import require_alive
from replica_manager.deploy.machine.restart_plan import kept_pauses
from replica_manager.deploy.machine.supervisor.process import ensure_supervisor, stop_supervisor
from replica_manager.deploy.machine.up import has_running_member, stored_config
from replica_manager.deploy.too_old import require_upgradable
from replica_manager.protocol.applying import STANDBY
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, ControlUnavailable, RequestRefused
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.control_results import Reloaded
from replica_manager.protocol.identifiers import member_name
from replica_manager.protocol.status import Status
from replica_manager.records.home import require_present
from replica_manager.records.processes import ProcessRecord, ProcessRecords, Reporter
from replica_manager.server.domains.disk_images import require_supported_disks
from replica_manager.state.presence import record_presence
from replica_manager.state.standby.roles import require_durable_pair, require_may_start
from replica_manager.system.processes import send, wait_for
from replica_manager.system.release import release

POLL_S = 0.2
RETURN_MARGIN_S = 120
NEW_RELEASE, REQUESTED = "new release", "requested"
STOP_S = 180.0
"""As much as systemd gives a server on a host."""


class Step(NamedTuple):
    """What one member needs."""

    member: MemberId
    is_restart: bool
    reason: str

    @property
    def text(self) -> str:
        """The step as shown to the operator."""
        return f"{'restart' if self.is_restart else 'reload'} {member_name(self.member)} ({self.reason})"


def apply_file(config: Config, operator: Operator, *, restarts_all: bool, limit_s: float | None) -> None:
    """Apply the cell file to the running cell. The caller holds the cell's lock, except for a dry run."""
    started, report = _started_config(config), operator.progress()
    if started.path.resolve() != config.path.resolve() and not restarts_all:  # A reload would read that file.
        message = f"cell {config.cell.name} runs with {started.path}, not with {config.path}"
        raise RequestRefused("refused", message, "edit that file; or run `spare deploy --stop`, and deploy this one")
    steps = plan_members(config, restarts_all=restarts_all)
    if any(step.is_restart for step in steps) and any(kept_pauses(config).values()):
        raise RequestRefused("refused", "no member can restart while the cell is paused", STILL_PAUSED)
    lines = [step.text for step in steps]
    is_proxy_due = is_proxy_outdated(started, config, steps)
    lines += ["restart the proxy, which refuses new connections meanwhile"] * is_proxy_due
    is_question = is_proxy_due or any(step.is_restart for step in steps)
    if (operator.dry_run or is_question) and not operator.confirm(lines, needs_answer=False):
        return
    carry_out(started, config, steps, report, limit_s or 2 * config.timeouts.boot_ms / 1000 + RETURN_MARGIN_S)
    report(f"cell {config.cell.name} runs with {config.path.name}" + ("" if lines else "; no member had to change"))


def _started_config(config: Config) -> Config:
    """Return the configuration of the running cell, and refuse changes that its members cannot make one at a time."""

    require_own(config)
    require_unmoved(config)
    require_may_start(config, fresh=False, is_here=True)
    require_durable_pair(config)
    started = stored_config(Path(config.cell.runtime_dir))
    if started is None or not has_running_member(config):
        raise ControlUnavailable(f"cell {config.cell.name} is not running", "start it: spare deploy")
    require_applicable(config)
    return started


def require_applicable(config: Config) -> None:
    """Refuse a cell file with which no member of the running cell may start. Raises `ControlError`."""
    require_present(CellPaths.of(config))
    started = stored_config(Path(config.cell.runtime_dir)) or config
    for key, before, after in fixed_changes(started, config):
        message = f"{key} cannot change: it is {before!r} in the running cell, and {after!r} in the cell file"
        raise RequestRefused("refused", message, "undo the change; or take a backup, and restore it into a new cell")
    for key in (*WHOLE_CELL, ALL_AT_ONCE):
        if value_of(started, key) != value_of(config, key):
            hint = "run `spare deploy --stop`, and then `spare deploy`"
            raise RequestRefused("refused", f"{key} cannot change while the cell runs", hint)


def require_joinable(config: Config) -> None:
    """Refuse a running cell that members of this release cannot join. Raises `ControlError` and `ImageTooOld`."""
    if not has_running_member(config):
        return
    for server in config.server:
        require_supported_disks(config, server.id)
    answers = in_parallel(members_of(config), lambda member: ask_status(config, member), 2 * ASK_TIMEOUT_S)
    statuses = {member: answer for member, answer in answers.items() if isinstance(answer, Status)}
    require_upgradable(statuses, lambda: config.cell.is_byzantine and has_unsigned_keys(key_directory(config)))


def plan_members(config: Config, *, restarts_all: bool) -> list[Step]:
    """Return the steps in their order: witnesses first, and the leader last, so that leadership changes only once.

    Raises:
        ControlError: a member does not answer.
    """
    steps: list[tuple[bool, bool, Step]] = []
    for member in members_of(config):
        status = ask_status(config, member)
        if isinstance(status, ControlError):
            hint = "wait until `spare status` shows `serving`; `spare server join` brings back a server that has left"
            raise ControlUnavailable(f"{member_name(member)} does not answer: {status}", hint)
        if restarts_all or status.release != release():
            step = Step(member, True, REQUESTED if restarts_all else NEW_RELEASE)
        else:
            found = _reload(config, member, dry_run=True)
            step = Step(member, bool(found["needs_restart"]), ", ".join(found["needs_restart"] or found["changed"]))
        if step.reason:
            steps.append((member.is_server, status.is_leader, step))
    return [step for *_, step in sorted(steps)]


def is_proxy_outdated(started: Config, config: Config, steps: Sequence[Step]) -> bool:
    """Return whether the cell has a proxy or gateway that runs a former release or with former settings."""

    def read_by_proxy(one: Config) -> tuple[object, ...]:
        """Return the settings that a proxy reads at its start."""
        limits = (one.limits.request_bytes_max, one.limits.frame_bytes_max, one.limits.spool_bytes_max)
        service = (one.service.listen, one.service.request_timeout_s)
        return proxy_command(one), one.http, limits, service, [server.public_address for server in one.server]

    has_proxy = any(record.kind == "proxy" for record in ProcessRecords(CellPaths.of(config).processes).read())
    is_upgrade = any(step.reason in (NEW_RELEASE, REQUESTED) for step in steps)
    return has_proxy and (is_upgrade or read_by_proxy(started) != read_by_proxy(config))


def carry_out(started: Config, config: Config, steps: Sequence[Step], report: Reporter, limit_s: float) -> None:
    """Execute the steps. The caller holds the cell's lock. Each restart waits for full redundancy, up to `limit_s`.

    `started` is the configuration with which the cell was started, or that was last applied to all members.

    Raises:
        ControlError: a step has failed, and no later one was begun.
    """
    paths = CellPaths.of(config)
    record_presence(config, report, has_state=True)  # An earlier release may have started the cell.
    for step in steps:
        if step.is_restart:
            _await_whole(config, None, limit_s)
            # A kept server goes on in the other servers' domains. A stop would hold it for a minute (J5).
            if step.member.is_server and not any(answer.keeps_server for answer in look(config).answers.values()):
                prepare_stop(config, report)
            _restart(config, step.member, report, limit_s)
        else:
            _reload(config, step.member, dry_run=False)
            report(f"{member_name(step.member)} has reloaded {step.reason}")
    if is_proxy_outdated(started, config, steps):
        restart_proxy(config, report)
    claim(config)
    if started != config:
        stop_supervisor(paths, report)  # it keeps the settings with which it has started
    if config.cell.restart == "always":
        ensure_supervisor(paths, report)


def _reload(config: Config, member: MemberId, *, dry_run: bool) -> Reloaded:
    with connect(config, member, TIMEOUT_S) as client:
        return client.call(Control.reload(dry_run=dry_run))


def _restart(config: Config, member: MemberId, report: Reporter, limit_s: float) -> None:
    paths, name = CellPaths.of(config), member_name(member)
    kind: MemberKind = "server" if member.is_server else "witness"
    records = ProcessRecords(paths.processes)
    record = next((one for one in records.read() if (one.kind, one.member) == (kind, member.number)), None)
    if record is None:
        raise ControlUnavailable(f"{name} was not started by `spare deploy`", "restart it in the way that it was")
    with records.holding(kind, member.number):
        report(f"{name} is stopping")
        is_fenced = member.is_server and not config.cell.witnesses and not fault_model(config.cell).liars_max
        if is_fenced and not paths.standby_notes(member.number).exists():
            # The others would fence a former release that merely stops.
            send_command(config, member.number, Control.leave())
        else:
            send(record.identity, signal.SIGTERM)
        if not wait_for(lambda: not record.is_alive, STOP_S, POLL_S / 4):
            raise ControlTimeout(f"{name} has not exited after {STOP_S:g} s", "see `spare events`")
        store_applied_by(config, kind, member.number)
        command, publish = member_command(kind, member.number, config.path), published_addresses(config)
        address = publish.get((kind, member.number), "")
        _await_whole(config, start_member(paths, network_of(config), kind, member.number, command, address), limit_s)
        report(f"{name} is back, and redundancy is whole")


def _await_whole(config: Config, started: ProcessRecord | None, limit_s: float) -> None:
    """Wait until the cell has its full redundancy, or is a standby. Fail if the process `started` exits."""
    gaps: list[str] = []

    def is_whole() -> bool:
        if started is not None:
            require_alive(started)
        view = look(config)
        gaps[:] = [*view.redundancy_gaps(), *(f"witness {witness} does not answer" for witness in view.witness_errors)]
        return not gaps or view.state == view.shown_state == STANDBY

    if not wait_for(is_whole, limit_s, POLL_S):
        message = f"redundancy is not whole after {limit_s:g} s: {'; '.join(gaps)}"
        raise ControlTimeout(message, "see `spare status`, and run the command again")
