"""Explains why a running server cannot serve, and which command resolves it. Pure.

In: the reports of this server and its connected peers about their agreement logs.
Out: one sentence with the cause and one with the command. docs/operate/runbook.md, "Recovery", has the procedures.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from agreement.identifiers import MemberId
from agreement.interface import Configuration
from replica_manager.protocol.identifiers import member_name
from replica_manager.protocol.member_state import NOT_SYNCED
from replica_manager.protocol.peer_messages import LogReport

_RUNBOOK = "see 'Recovery' in docs/operate/runbook.md"
_CHECK = (
    "first check with `spare status` on the workstation or the other hosts that the cell does not serve elsewhere "
    "and that this server was not replaced, or a second cell will answer with old data"
)
"""A server without links cannot tell lost peers from peers that have moved, or that have replaced it."""


class Outage(NamedTuple):
    """The reason why a server cannot serve, with a hint for the operator."""

    reason: str
    hint: str
    is_final: bool
    """Whether only an operator's decision can end the outage. Otherwise starting the missing members may end it."""


class Diagnosis:
    """Diagnoses outages from the viewpoint of one server."""

    def __init__(
        self, own: MemberId, servers: Iterable[MemberId], vouched: Collection[int], *, has_hosts: bool
    ) -> None:
        """`servers` are all servers of the cell; `vouched` are those that the operator has declared lost."""
        self._own = own
        self._servers = sorted(servers)
        self._vouched = {MemberId.server(number) for number in vouched}
        self._has_hosts = has_hosts

    def without_log(self, own: LogReport, peers: Mapping[MemberId, LogReport | None]) -> Outage | None:
        """Diagnose a server that has no usable log and is waiting for a peer that has one."""
        wanted = [server for server in self._servers if server not in self._vouched]
        reports = {server: own if server == self._own else peers.get(server) for server in wanted}
        lost = {server: report for server, report in reports.items() if report is not None and report.loss}
        if any(server in peers and server not in lost for server in wanted):
            return None  # that peer has a log: it either serves or reports its own outage
        hint = self._accepting_loss(lost)
        if absent := [server for server in wanted if server not in lost]:
            reason = f"{_causes(lost)}; no link to {_names(absent)}"
            return Outage(reason, _if_lost(absent, hint), is_final=False)
        return Outage(f"no server has a usable log: {_causes(lost)}", hint, is_final=True)

    def without_quorum(self, members: Configuration, peers: Mapping[MemberId, LogReport | None]) -> Outage | None:
        """Diagnose a server that has its log while the cell cannot order any entry."""
        others = [member for member in members.incarnations if member != self._own and member not in self._vouched]
        lost = {
            member: report
            for member in others
            if (report := peers.get(member)) is not None
            and (report.loss or not member.is_server)
            and report.progress.incarnation != members.incarnations[member]
        }
        absent = [member for member in others if member not in peers]
        gone = [member for member in (*lost, *absent) if member.is_server]
        losses_tolerated = 1 + len(others) - members.rule.needed if members.witnesses else 0
        # Nothing is to report if all servers are there with their logs, or if a quorum remains.
        if not gone or len(lost) + len(absent) <= losses_tolerated:
            return None
        command = self._command(self._own.number, {*gone, *self._vouched})
        hint = f"{command} continues with the log of {member_name(self._own)} and loses any writes that this log lacks"
        hint += f"; {_RUNBOOK}"
        causes = [*([_causes(lost)] if lost else []), *([f"no link to {_names(absent)}"] if absent else [])]
        reason = f"too few members with a log are left: {'; '.join(causes)}"
        if len(lost) > losses_tolerated and any(member.is_server for member in lost):
            return Outage(reason, f"{_CHECK}; then {hint}" if absent else hint, is_final=True)
        return Outage(reason, _if_lost(absent, hint), is_final=False)

    def _accepting_loss(self, lost: Mapping[MemberId, LogReport]) -> str:
        """Return the hint on how to continue if no server has a usable log."""
        if len(lost) + len(self._vouched) == len(self._servers) and {one.loss for one in lost.values()} == {NOT_SYNCED}:
            command = self._command("N", self._vouched, "--accept-loss")
            return f"{command} continues with these logs, which may lack the last writes; {_RUNBOOK}"
        commands = [
            self._command(server.number, set(self._servers) - {server}, "--accept-loss")
            for server, report in lost.items()
            if report.has_former_log
        ]
        if not commands:
            return f"restore a directory from a backup, or import a state file into a new cell; {_RUNBOOK}"
        return f"{' or '.join(commands)} continues from the log that was set aside and loses later writes; {_RUNBOOK}"

    def _command(self, server_id: int | str, without: Iterable[MemberId], *more: str) -> str:
        flags = " ".join([*(f"--without {server.number}" for server in sorted(without)), *more])
        if not self._has_hosts:
            return f"`spare deploy {flags}` (after `spare deploy --stop`)"
        return f"`spare server run --id {server_id} {flags}`"


def _if_lost(absent: Iterable[MemberId], hint: str) -> str:
    return f"start {_names(absent)}; if permanently lost: {_CHECK}; then {hint}"


def _names(members: Iterable[MemberId]) -> str:
    return ", ".join(map(member_name, members))


def _causes(lost: Mapping[MemberId, LogReport]) -> str:
    return "; ".join(
        f"{member_name(member)}: {report.loss or 'the log was replaced'}" for member, report in lost.items()
    )
