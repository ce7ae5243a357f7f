"""Handles the messages of other replica managers, and changes of the links to them."""

from typing import assert_never

from replica_manager.core.components import Components
from replica_manager.core.handlers.domains import DomainHandler
from replica_manager.core.output import PartWanted
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import (
    FetchPart,
    FetchResult,
    FetchUpdates,
    ManagerMessage,
    Overloaded,
    Part,
    Position,
    Reads,
    ReadVotes,
    Relay,
    Result,
    ResultPart,
    ResultReceived,
    Returned,
    StableNotice,
    StateDigests,
    StatusMessage,
    Updates,
    UpdatesDropped,
    Votes,
)


class PeerHandler:
    """Votes, values, snapshots and status messages from other servers. `ManagerCore` documents the inputs."""

    def __init__(self, core: Components, domains: DomainHandler) -> None:
        self._core = core
        self._domains = domains

    def on_message(self, server: int, message: ManagerMessage, now_ms: int) -> None:
        """Pass a message from `server` to the components that handle its kind."""
        core = self._core
        match message:
            case ReadVotes():
                core.reads.on_votes(server, message)
                return
            case Reads():
                core.read_execution.take(message)
                core.has_new_reads = True
                return
            case Position(stable=stable):
                if core.membership.follows(server):
                    core.catch_up.on_position(server, stable, now_ms)
            case Votes(domain=domain, sequences=sequences, digests=digests):
                core.voter.record_votes(DomainId(domain), sequences, digests)
            case StableNotice():
                self._on_notice(server, message)
            case FetchResult():
                core.values.answer(server, message, core.output)
            case Result() if core.settling is not None:
                core.settling.record_result(message)
            case Result():
                core.values.take(message, core.voter)
            case ResultPart():
                if (result := core.transfer.on_part(server, message, core.output)) is not None:
                    self.on_message(server, result, now_ms)
            case ResultReceived():
                core.transfer.on_received(server, message, now_ms, core.output)
            case StateDigests(domain=domain, point=point, is_complete=is_complete, content_digest=content_digest):
                if is_complete and core.board.report(DomainId(domain), point, content_digest):
                    self._domains.close_points([point])
                core.answers.note_state(message)
                core.repair.on_state_digests(message, core.output)
                for export in core.exports:
                    export.on_state_digests(message, core.output)
            case FetchPart(point=point, domain=domain, index=index):
                core.output.parts_wanted.append(PartWanted(point, DomainId(domain), index, server))
            case Part():
                self.on_part(message)
            case FetchUpdates():
                if (answer := core.backlog.answer(message)) is not None:
                    core.output.sends.append((server, answer))
            case Updates() | UpdatesDropped():
                core.resumption.on_answer(server, message, now_ms, core.output)
            case StatusMessage(standing=member_state, delivered=delivered):
                core.membership.on_status_message(server, MemberState(member_state), delivered, core.output)
            case Returned():
                core.restart.lost.note_peer(server, message)
            case Overloaded():
                core.faults.overload.on_report(server, now_ms)
            case Relay(payload=payload):
                if core.membership.is_learning(server):
                    core.output.proposals.append(payload)
            case _:
                assert_never(message)
        core.needs_pump = True

    def on_part(self, part: Part) -> None:
        """Pass a snapshot part to repair and export. Each ignores a part that it did not request."""
        core = self._core
        core.repair.on_part(part, core.output)
        for export in core.exports:
            export.on_part(part, core.output)

    def _on_notice(self, server: int, notice: StableNotice) -> None:
        core = self._core
        width = len(notice.digests) // (len(notice.sequences) or 1)
        for index, sequence in enumerate(notice.sequences):
            core.voter.record_notice(sequence, notice.digests[width * index : width * (index + 1)])
        if notice.sequences and max(notice.sequences) <= core.buffer.prefix:
            # All of these are stable here already, so the peer has missed this server's last `Position`.
            core.output.sends.append((server, core.position))

    def on_down(self, server: int) -> None:
        """Drop the state that belongs to a broken link."""
        core = self._core
        core.membership.on_peer_down(server)
        core.transfer.forget(server)
        if core.cell.is_live(server):
            core.reads.order_all()
        if not core.membership.follows(server):
            core.catch_up.forget(server)  # the peer will never report its position again

    def on_up(self, server: int) -> None:
        """Resend what may have been lost with the previous link."""
        core = self._core
        core.membership.send_status(server, core.output)
        core.catch_up.resend(server, core.requests, core.feeds, core.output)
        core.output.sends.extend((server, report) for report in core.answers.state_reports(core.cell.open_point))
