"""Queries the status of every member and merges the responses into one view of the cell.

A member on another host that does not answer is `unknown`: the fault may be in the path from this machine, while the
member serves its clients. It is down only if a server that is part of a quorum says so.
"""

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec

from agreement.identifiers import MemberId
from replica_manager.admin.connections import connect, is_all_local, is_local, members_of
from replica_manager.admin.control_client import ControlClient
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.members import in_parallel, servers_of, witnesses_of
from replica_manager.config.key_files import HANDOVERS, MEMBERSHIP
from replica_manager.config.paths import CellPaths, key_directory
from replica_manager.config.schema import Config
from replica_manager.protocol.applying import STANDBY
from replica_manager.protocol.control_errors import (
    AccessDenied,
    ControlError,
    ControlTimeout,
    ControlUnavailable,
    MemberReplaced,
    Unreachable,
)
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.health import OF_BACKGROUND_WORK, SERVES, Effect, Kind
from replica_manager.protocol.status import NO_STATUS, Condition, Domain, Outbox, Status, Store
from replica_manager.records.events.wording import without_error_codes
from replica_manager.records.processes import ProcessRecords, find_supervisor
from replica_manager.records.replacement import Replacement
from replica_manager.system.manual import locate_pages
lazy from replica_manager.admin.byzantine.verdict import believed_status, judge_answers
lazy from replica_manager.config.signing_files import trusted_membership

if TYPE_CHECKING:
    from replica_manager.admin.byzantine.verdict import Verdict

ASK_TIMEOUT_S = 5.0
COMING = ("starting", "restarting", "returning", "learning")
"""States of a server that is not serving yet but is expected to."""
UNKNOWN = "unknown"
NOT_LIVE = "not live"
REPLACED = "replaced"
_CUT_OFF = (Kind.LEFT_CELL, Kind.NO_QUORUM, Kind.NO_LEADER)
"""A server with one of these conditions does not know what the rest of the cell does."""

Answer = Status


@dataclass(frozen=True, slots=True)
class CellView:
    """The status of a cell at one moment."""

    config: Config
    answers: Mapping[int, Status]
    """The response to `status`, by server id."""
    silent: Mapping[int, ControlError]
    """The error for each server that did not respond, by server id."""
    witnesses: Mapping[int, str] = field(default_factory=dict)
    """By witness id: `running`, `ended`, `no answer`, `not live` or `unknown`."""
    elsewhere: Sequence[int] = ()
    """Servers on other hosts that did not respond. Only the other servers can tell whether they are live."""
    keeper: str = "none"
    """State of the supervisor: `running`, or `none`, in which case members that exit are not restarted."""
    witness_answers: Mapping[int, Status] = field(default_factory=dict)
    """The response to `status`, by witness id."""
    witness_errors: Mapping[int, ControlError] = field(default_factory=dict)
    """The error for each witness that did not respond, by witness id."""
    verdict: Verdict | None = None
    """Set in a `ConfirmedView`."""

    @property
    def mode(self) -> str:
        """The mode in which the cell runs."""
        return self.config.cell.mode

    @property
    def f(self) -> int:
        """How many faults the cell tolerates when its redundancy is whole."""
        return self.config.cell.f

    @property
    def liars_max(self) -> int:
        """How many of the answers may be false."""
        return self.verdict.needed - 1 if self.verdict else 0

    @property
    def state(self) -> str:
        """What a client sees: `serving`, `degraded`, `standby`, one of `COMING`, `not_serving` or `unknown`."""
        states = [answer.state for answer in self.answers.values()]
        members = [*(self.state_of(server.id) for server in self.config.server), *self.witnesses.values()]
        is_whole = not {"no answer", "ended", NOT_LIVE, REPLACED}.intersection(members)
        if states and is_whole and all(state == "serving" for state in states):
            return "serving"
        if any(state in SERVES for state in states):
            return "degraded"
        if STANDBY in states:
            return STANDBY
        if self.elsewhere and not any(map(_is_in_quorum, self.answers.values())):
            return UNKNOWN
        return next((state for state in COMING if state in states), "not_serving")

    @property
    def is_standby(self) -> bool:
        """Whether the cell awaits its promotion. With `pbft` and `rebft`, `state` then describes its agreement."""
        claims = sum(answer.is_standby for answer in self.answers.values())
        return claims >= self.verdict.needed if self.verdict else self.state == STANDBY

    @property
    def shown_state(self) -> str:
        """Like `state`, but in every mode, a standby that works is `standby` if it is whole, and else `degraded`.

        A former primary is `not_serving`, even if its servers still agree.
        """
        retired = sum(answer.is_retired for answer in self.answers.values())
        if self.verdict and retired >= self.verdict.needed:
            return "not_serving"
        if not self.is_standby or self.state not in ("serving", STANDBY):
            return self.state
        members = {*(self.state_of(server.id) for server in self.config.server), *self.witnesses.values()}
        effects = (condition.effect for condition in self.conditions())
        is_whole = members <= {STANDBY, "running"} and all(effect == Effect.WARNING for effect in effects)
        return STANDBY if is_whole or self.verdict else "degraded"

    @property
    def faults_tolerated_now(self) -> int | None:
        """The lowest fault tolerance that any serving server reports.

        The value is 0 if no server is serving. It is None if the cell's state is unknown, or if the serving servers run
        a release that does not report it.
        """
        serving = [answer for answer in self.answers.values() if answer.state in SERVES]
        figures = [answer.faults_tolerated_now for answer in serving if answer.faults_tolerated_now is not None]
        return min(figures, default=None if serving or self.state in (UNKNOWN, STANDBY) else 0)

    def conditions(self) -> list[Condition]:
        """Return the health conditions that the servers report, without duplicates, most severe first."""
        found = {condition.text: condition for condition in self._reported_conditions()}
        return [condition for effect in Effect for condition in found.values() if condition.effect == effect]

    @property
    def maintenance(self) -> list[str]:
        """The planned absences of members, each as a sentence."""
        return [condition.text for condition in self.conditions() if condition.kind == Kind.MAINTENANCE]

    def is_away(self, member: MemberId) -> bool:
        """Return whether enough servers report that `member` is in maintenance."""
        return sum(answer.reports_away(member) for answer in self.answers.values()) > self.liars_max

    @property
    def is_in_maintenance(self) -> bool:
        """Whether the cell is degraded, and planned work is the only reason."""
        kinds = {condition.kind for condition in self.conditions() if condition.effect != Effect.WARNING}
        return self.state == "degraded" and kinds - {Kind.STOPPING} == {Kind.MAINTENANCE}

    def _reported_conditions(self) -> Iterable[Condition]:
        return (condition for answer in self.answers.values() for condition in answer.conditions)

    @property
    def outbox(self) -> Outbox | None:
        """The size of the outbox; None if it is unknown or not in use."""
        return self._figures([answer.outbox for answer in self.answers.values() if answer.outbox])

    @property
    def store(self) -> Store | None:
        """The used bytes and the quota of the record store; None if they are unknown, or there is none."""
        return self._figures([answer.store for answer in self.answers.values() if answer.store])

    def _figures[FiguresT: (Outbox, Store)](self, reports: Sequence[FiguresT]) -> FiguresT | None:
        """For each field, drop the `liars_max` highest values and take the next, so that no liar can choose it."""
        if len(reports) <= self.liars_max:
            return None
        claims = zip(*map(msgspec.structs.astuple, reports), strict=True)
        figures = [sorted(claimed, reverse=True)[self.liars_max] for claimed in claims]
        return type(reports[0])(*figures) if any(figures) else None

    def state_of(self, server: int) -> str:
        """Return the state that a server reports, or `no answer` or `replaced`; on another host, `not live` or
        `unknown`.
        """
        if isinstance(self.silent.get(server), MemberReplaced):
            return REPLACED
        if server in self.elsewhere:
            return _reported_state(MemberId.server(server), self.answers.values())
        return self.answers.get(server, NO_STATUS).state or "no answer"

    def unreachable(self) -> list[tuple[str, ControlError]]:
        """Return the members on other hosts that did not respond, such as `s1`, each with its error."""
        servers = [(f"s{server}", self.silent[server]) for server in self.elsewhere if server in self.silent]
        remote = [witness for witness in self.witness_errors if self.witnesses.get(witness) in (UNKNOWN, NOT_LIVE)]
        remote = [witness for witness in remote if not is_local(self.config, MemberId.witness(witness))]
        return servers + [(f"w{witness}", self.witness_errors[witness]) for witness in remote]

    def unreachable_lines(self) -> list[str]:
        """Return why members are unreachable, followed by the next steps. Members with the same error share a line."""
        names: dict[str, list[str]] = {}
        errors = [(f"s{server}", error) for server, error in self.silent.items()]
        errors += [(f"w{witness}", error) for witness, error in self.witness_errors.items()]
        shown = dict([*(pair for pair in errors if isinstance(pair[1], MemberReplaced)), *self.unreachable()])
        for name, error in shown.items():
            names.setdefault(without_error_codes(str(error)), []).append(name)
        hints = dict.fromkeys(locate_pages(error.hint) for error in shown.values() if error.hint)
        return [*(f"{', '.join(some)}: {text}" for text, some in names.items()), *(f"hint: {hint}" for hint in hints)]

    def redundancy_gaps(self) -> list[str]:
        """Return the reasons why it is not safe to take a member or a domain away now; empty if it is safe.

        Every server must answer and have no objection, because only a server itself knows about its repair. The servers
        vouch for the witnesses.
        """
        gaps = [obstacle for answer in self.answers.values() for obstacle in answer.stop_obstacles]
        silent = [server.id for server in self.config.server if server.id not in self.answers]
        gaps += [f"server {server}: {self.state_of(server)}" for server in silent]
        gaps += [f"witness {witness}: {state}" for witness, state in self.witnesses.items() if state == "ended"]
        return list(dict.fromkeys(gaps))

    @property
    def is_redundancy_whole(self) -> bool:
        """Whether the cell tolerates `f` faults now, and no domain is being replaced."""
        return not self.redundancy_gaps()

    @property
    def is_timeout(self) -> bool:
        """Whether no server responded and at least one timed out, rather than refusing the connection."""
        return not self.answers and any(isinstance(error, ControlTimeout) for error in self.silent.values())

    @property
    def newest(self) -> Status:
        """The status of the server that has delivered the most log entries; `NO_STATUS` if no server responded."""
        return max(self.answers.values(), key=lambda answer: answer.delivered or 0, default=NO_STATUS)

    def domains(self) -> list[Domain]:
        """Return one row per domain, taken from the server that hosts the domain if that server responded."""
        rows: dict[str, Domain] = {}
        for server, answer in self.answers.items():
            for row in answer.domains:
                if row.domain not in rows or row.server == server:
                    rows[row.domain] = row
        return [rows[domain] for domain in sorted(rows)]


@dataclass(frozen=True, slots=True)
class ConfirmedView(CellView):
    """The status of a cell whose servers may lie: what `f + 1` confirm. Each of `answers` is one server's claim."""

    verdict: Verdict = field(kw_only=True)

    @property
    def mode(self) -> str:
        """The mode of the membership, which may differ from the cell file until a reconfiguration."""
        return self.verdict.facts.mode if self.verdict.facts else self.config.cell.mode

    @property
    def f(self) -> int:
        """The `f` of the membership."""
        return self.verdict.facts.f if self.verdict.facts else self.config.cell.f

    @property
    def state(self) -> str:
        """The confirmed state."""
        is_paused = any(condition.kind == Kind.INTAKE_PAUSED for condition in self.verdict.conditions)
        return "not_serving" if is_paused and self.verdict.state in SERVES else self.verdict.state

    @property
    def faults_tolerated_now(self) -> int | None:
        """The lower of the figures for safety and for liveness."""
        if self.state == UNKNOWN:
            return None
        return min(self.verdict.facts.faults_tolerated.values()) if self.verdict.facts else 0

    @property
    def newest(self) -> Status:
        """The confirmed facts that a status has too; `NO_STATUS` if nothing is confirmed."""
        if (facts := self.verdict.facts) is None:
            return NO_STATUS
        agreed = Status.of(f=facts.f, threshold=facts.threshold, configuration=facts.epoch, leader=facts.leader)
        return agreed | Status.of(delivered=facts.delivered, stable=facts.stable)

    def redundancy_gaps(self) -> list[str]:
        """Add what the verdict finds. A server's own word can keep a member from stopping, but never allow it."""
        problems = [condition for condition in self.conditions() if condition.effect != Effect.WARNING]
        gaps = [problem.text for problem in problems if problem.kind not in OF_BACKGROUND_WORK]
        gaps += CellView.redundancy_gaps(self)
        if not gaps and (tolerated := self.faults_tolerated_now or 0) < self.config.cell.f:
            gaps.append(f"the cell tolerates {tolerated} of {self.config.cell.f} faults")
        return list(dict.fromkeys(gaps))

    def state_of(self, server: int) -> str:
        """Return the state of a server as the verdict has it, or `replaced`."""
        is_replaced = isinstance(self.silent.get(server), MemberReplaced)
        return REPLACED if is_replaced else self.verdict.states.get(server, UNKNOWN)

    def _reported_conditions(self) -> Iterable[Condition]:
        return (Condition(effect.value, kind.value, text) for effect, kind, text in self.verdict.conditions)


def _is_in_quorum(answer: Status) -> bool:
    """Return whether a server is in contact with a quorum, and so knows what the rest of the cell does."""
    return answer.state in (*SERVES, "not_serving") and not any(map(answer.has_condition, _CUT_OFF))


def _reported_state(member: MemberId, answers: Iterable[Status]) -> str:
    """Return `not live` if a server in a quorum reports that `member` has left or is silent, and else `unknown`."""
    for answer in filter(_is_in_quorum, answers):
        left = [MemberId.server(row.server) for row in answer.servers if not row.live]
        if member in left or str(member) in answer.absent:
            return NOT_LIVE
    return UNKNOWN


def look(config: Config, timeout_s: float = ASK_TIMEOUT_S) -> CellView:
    """Query the status of all members, in parallel."""
    return _look_at(config, members_of(config), timeout_s)


def look_at_servers(config: Config, timeout_s: float = ASK_TIMEOUT_S) -> CellView:
    """Like `look`, for callers that need no answer from the witnesses and should not wait for one that hangs."""
    return _look_at(config, servers_of(config), timeout_s)


def _look_at(config: Config, members: Sequence[MemberId], timeout_s: float) -> CellView:
    # Connecting and the response each have `timeout_s`. The overall limit also covers the name lookup.
    return view_of(config, in_parallel(members, lambda member: ask_status(config, member, timeout_s), 2 * timeout_s))


def ask_status(config: Config, member: MemberId, timeout_s: float = ASK_TIMEOUT_S) -> Status | ControlError:
    """Return the status of one member, or the reason why it did not respond."""
    try:
        with connect(config, member, timeout_s) as client:
            return client.call(Control.status())
    except ControlError as error:
        return (Replacement(config, member).find() if is_local(config, member) else None) or error


def view_of(config: Config, results: Mapping[MemberId, Status | ControlError]) -> CellView:
    """Merge results of `ask_status`. A member without a result counts as one that did not respond."""
    if fault_model(config.cell).liars_max:
        return _confirmed_view(config, {member.number: result for member, result in results.items()})
    answers = {member: result for member, result in results.items() if not isinstance(result, ControlError)}
    errors = {member: result for member, result in results.items() if isinstance(result, ControlError)}
    return CellView(
        config,
        {member.number: answer for member, answer in answers.items() if member.is_server},
        {member.number: error for member, error in errors.items() if member.is_server},
        {member.number: _witness_state(config, member, answers, errors.get(member)) for member in witnesses_of(config)},
        [member.number for member in servers_of(config) if member not in answers and not is_local(config, member)],
        "running" if find_supervisor(CellPaths.of(config)) is not None else "none",
        {member.number: answer for member, answer in answers.items() if not member.is_server},
        {member.number: error for member, error in errors.items() if not member.is_server},
    )


def _confirmed_view(config: Config, results: Mapping[int, Status | ControlError]) -> CellView:
    remote = [member.number for member in servers_of(config) if not is_local(config, member)]
    keys = key_directory(config)
    is_readable = any(os.access(keys / name, os.R_OK) for name in (MEMBERSHIP, HANDOVERS))
    verdict, reports, errors = judge_answers(config, results, remote, trusted_membership(keys) if is_readable else None)
    answers = {server: believed_status(results[server], report, verdict) for server, report in reports.items()}
    keeper = "running" if find_supervisor(CellPaths.of(config)) is not None else "none"
    elsewhere = [member for member in remote if member not in reports]
    return ConfirmedView(config, answers, errors, {}, elsewhere, keeper, verdict=verdict)


def _witness_state(
    config: Config, witness: MemberId, answers: Mapping[MemberId, Status], error: ControlError | None
) -> str:
    if witness in answers:
        return "running"
    if isinstance(error, ControlTimeout) and is_local(config, witness):
        return "no answer"  # Its process may exist, but hangs.
    # A witness that is starting has no control socket yet, so its silence alone does not show that it has ended.
    for record in ProcessRecords(CellPaths.of(config).processes).read():
        if (record.kind, record.member) == ("witness", witness.number):
            return "running" if record.is_alive else "ended"
    if not answers and is_local(config, witness):
        return "no answer"
    return _reported_state(witness, (answer for member, answer in answers.items() if member.is_server))


def servers_here(config: Config) -> Sequence[int]:
    """Return the servers that run or have run on this machine. Only these have a control socket or files here."""
    return [member.number for member in servers_of(config) if is_local(config, member)]


def find_hung(config: Config) -> Mapping[int, ControlError]:
    """Return the servers whose status query times out, each with its error."""
    silent = look_at_servers(config).silent
    return {server: error for server, error in silent.items() if isinstance(error, ControlTimeout)}


def connect_to_servers(
    config: Config, timeout_s: float, hung: Mapping[int, ControlError] | None = None
) -> Iterator[tuple[int, ControlClient]]:
    """Yield a connection to each reachable server in turn. Each connection is closed before the next is opened.

    Servers on this machine come first.

    Args:
        timeout_s: the timeout for each response.
        hung: unresponsive servers. They are tried last, because one could accept a command and never report the result.
            If None, they are detected now.

    Raises:
        ControlUnavailable: no server accepts a connection.
    """
    errors: dict[int, ControlError] = {}
    hung = find_hung(config) if hung is None else hung
    for server in sorted(servers_of(config), key=lambda peer: (peer.number in hung, not is_local(config, peer))):
        try:
            client = connect(config, server, timeout_s)
        except ControlUnavailable as error:
            errors[server.number] = error
            continue
        with client:
            yield server.number, client
    if len(errors) == len(config.server):
        raise no_server_responds(config, errors)


def no_server_responds(config: Config, errors: Mapping[int, ControlError]) -> ControlUnavailable:
    """Return the error for a command that reached no server. `errors` has the reason for each server."""
    message = f"no server of cell {config.cell.name} responds"
    if is_all_local(config):
        return ControlUnavailable(message, "start the cell with `spare deploy`")
    reasons = dict.fromkeys(map(str, errors.values()))
    hint = "\n".join(dict.fromkeys(error.hint for error in errors.values() if error.hint))
    if errors and all(isinstance(error, AccessDenied) for error in errors.values()):
        return AccessDenied("; ".join(reasons), hint)
    return Unreachable(f"{message}: {'; '.join(reasons)}", hint)


# -- protocol versions ---------------------------------------------------------------------------------------


def version_of(answer: Status) -> int:
    """Return the cell's protocol version as one server reports it."""
    return answer.version.cell


def version_lines(view: CellView) -> list[str]:
    """Explain why the cell does not use the newest protocol version that a server supports; empty if it does."""
    current = version_of(view.newest)
    newest = max((answer.version.newest for answer in view.answers.values()), default=1)
    if newest <= current:
        return []
    older = {f"s{server}" for server, answer in view.answers.items() if answer.version.newest < newest}
    unreachable = {f"s{server}" for server in view.silent if server not in view.elsewhere}
    for answer in view.answers.values():
        for row in answer.version.members:
            if row.version is None:
                unreachable.add(row.member)
            elif row.version < answer.version.newest:
                older.add(row.member)
    reasons = [
        _reason(older, "on an older release or with a version limit"),
        _reason(unreachable - older, "not reachable"),
    ]
    return [
        (
            f"the cell uses protocol version {current}, not {newest}: "
            f"{'; '.join(filter(None, reasons)) or 'about to change'}"
        )
    ]


def _reason(members: set[str], text: str) -> str:
    return f"{', '.join(sorted(members))} {text}" if members else ""
