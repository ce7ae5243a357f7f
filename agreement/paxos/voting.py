"""The acceptor role of a server: answers `Prepare`, `Accept` and `Heartbeat`.

Every promise and vote is written to storage, and the reply is held back until the write is durable. A crash therefore
cannot revoke a promise or vote that another member has counted. See docs/internals/rules.md, A4: store before sending.

Source: Lamport, "Paxos Made Simple" (2001), sections 2.2 and 2.4.
"""

from collections.abc import Callable

from agreement.changes import decode_batch
from agreement.identifiers import Ballot, MemberId
from agreement.output import LimitReached
from agreement.paxos.context import Context, Role
from agreement.paxos.messages import Accept, Accepted, Heartbeat, HeartbeatAck, Nack, Prepare, Promise, VoteReport
from agreement.paxos.proposer import Proposal
from agreement.paxos.quorum import Run
from agreement.paxos.records import put_promise, put_slot


def promise_parts(
    configuration: int, incarnation: int, prepare: Prepare, decided: int, votes: list[VoteReport], bytes_max: int
) -> list[Promise]:
    """Split a promise into parts with at most `bytes_max` bytes of batches each. A larger batch gets its own part."""
    pieces: list[list[VoteReport]] = [[]]
    size = 0
    for vote in votes:
        if pieces[-1] and size + len(vote.batch) > bytes_max:
            pieces.append([])
            size = 0
        pieces[-1].append(vote)
        size += len(vote.batch)
    return [
        Promise(configuration, incarnation, prepare.ballot, decided, part, len(pieces), tuple(piece))
        for part, piece in enumerate(pieces)
    ]


class Voting:
    """Applies requests to the `Acceptor`, writes its records and sends the replies."""

    def __init__(self, context: Context, clings_to_leader: Callable[[MemberId], bool]) -> None:
        """`clings_to_leader(candidate)` returns whether to refuse a candidate because the current leader is alive."""
        self._context = context
        self._clings_to_leader = clings_to_leader
        self._has_new_votes = False
        self._limit_reported_at: int | None = None

    def on_prepare(self, sender: MemberId, prepare: Prepare) -> bool:
        """Phase 1b: promise or refuse. Return whether the ballot was promised."""
        context = self._context
        acceptor = context.acceptor
        if not acceptor.can_promise(prepare.ballot) or self._clings_to_leader(sender):
            self._refuse(sender, prepare)
            return False
        if acceptor.promise(prepare.ballot):
            context.outbox.write(put_promise(context.number, prepare.ballot))
        decided = context.log.decided
        votes = acceptor.answer(prepare.ballot, max(prepare.first_slot, decided + 1), context.now_ms)
        if votes is None:
            return True
        bytes_max = context.settings.part_bytes_max
        incarnation = context.identity.incarnation
        for part in promise_parts(context.number, incarnation, prepare, decided, votes, bytes_max):
            context.outbox.send_when_durable(sender, part)
        return True

    def _refuse(self, sender: MemberId, refused: Prepare | Accept | Heartbeat) -> None:
        context = self._context
        promised = context.acceptor.promised
        nack = Nack(context.number, context.identity.incarnation, refused.ballot, promised)
        context.outbox.send(sender, nack)

    def on_accept(self, sender: MemberId, accept: Accept) -> bool:
        """Phase 2b: vote or refuse. Return False if this acceptor has promised a higher ballot."""
        context = self._context
        acceptor = context.acceptor
        if not acceptor.can_vote(accept.ballot):
            self._refuse(sender, accept)
            return False
        decided = context.log.decided
        if accept.slot > decided + context.settings.votes_ahead_max:
            self._report_limit(accept.slot, decided)
            return True
        known = acceptor.votes.get(accept.slot)
        if accept.slot <= decided or (known is not None and known.ballot == accept.ballot):
            # The leader has resent the proposal, perhaps because this server restarted. Report the existing votes
            # again.
            acceptor.begin_run(accept.ballot, accept.first)
        else:
            self.vote(accept.ballot, accept.first, Proposal(accept.slot, accept.batch, decode_batch(accept.batch)))
        self._has_new_votes = True
        return True

    def is_decided_without(self, accept: Accept) -> bool:
        """Return whether the slot is already decided here, and not covered by this server's votes in that ballot."""
        context = self._context
        if accept.slot > context.log.decided:
            return False
        run = context.acceptor.run_after(context.log.decided)
        is_voted = context.acceptor.run_ballot == accept.ballot and run.first <= accept.slot <= run.through
        return not is_voted

    def _report_limit(self, slot: int, decided: int) -> None:
        """Report the limit once per position, since the leader keeps resending until this server has caught up."""
        if self._limit_reported_at != decided:
            self._limit_reported_at = decided
            self._context.outbox.report(LimitReached("votes_ahead_max", f"slot {slot}, decided {decided}"))

    def vote(self, ballot: Ballot, first: int, proposal: Proposal) -> None:
        """Vote for a proposal and write the vote to storage. The leader also casts its own votes here."""
        context = self._context
        slot, raw, batch = proposal
        decided = context.log.decided
        assert context.is_member, "S4: only an incarnation that the configuration lists may vote"
        assert context.role is not Role.STARTING, "S5: a restarted server must not vote before the others have started"
        assert slot > decided, f"A1: a vote would overwrite the decided batch of slot {slot}"
        context.acceptor.vote(ballot, first, slot, raw, batch)
        context.outbox.write(put_slot(context.number, slot, ballot, decided, raw))
        context.decided_written = decided
        self._has_new_votes = True

    def answer_heartbeat(self, sender: MemberId, heartbeat: Heartbeat) -> bool:
        """Acknowledge a heartbeat. Refuse it and return False if this acceptor has promised a higher ballot.

        The acknowledgement waits for all pending writes, so a server whose storage hangs appears silent to the leader.
        """
        context = self._context
        acceptor = context.acceptor
        if heartbeat.ballot < acceptor.promised:
            self._refuse(sender, heartbeat)
            return False
        decided = context.log.decided
        run = acceptor.run_after(decided) if acceptor.run_ballot == heartbeat.ballot else Run(decided + 1, decided)
        ack = HeartbeatAck(
            context.number,
            context.identity.incarnation,
            heartbeat.ballot,
            heartbeat.beat,
            run.first,
            run.through,
            context.decided_durable,
            context.durable_configuration,
            decided,
        )
        context.outbox.send_when_durable(sender, ack)
        return True

    def say_again(self) -> None:
        """Make the next `flush` report the latest votes again, in case an `Accepted` was lost."""
        self._has_new_votes = True

    def flush(self) -> None:
        """Send `Accepted` to all servers for the votes since the last call, once those votes are durable."""
        if not self._has_new_votes:
            return
        self._has_new_votes = False
        context = self._context
        acceptor = context.acceptor
        run = acceptor.run_after(context.log.decided)
        accepted = Accepted(context.number, context.identity.incarnation, acceptor.run_ballot, run.first, run.through)
        for server in context.configuration.server_ids:
            context.outbox.send_when_durable(server, accepted)
