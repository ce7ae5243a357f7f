"""Acts on requests on which one image stands against another. `image_rule` finds them.

If two images agree on the update, only the reply is in doubt: the update takes effect, and the client gets `DISPUTED`.
Otherwise the domains' states have parted, and none is left that has not executed the request. The client gets
`UNDECIDED`, and the request stays open until an operator rejects an image.

See docs/internals/rules.md, S12: a tie between images ends with an error.
"""

from hashlib import sha256

from replica_manager.core.cell.entries import HaltRollOut
from replica_manager.core.cell.entries.images import ReplyDisputed
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.fragmentation import propose
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.image_rule import ImageVote
from replica_manager.core.voting.vote_count import Exceeded, Stable
from replica_manager.core.voting.voter import Voter
from replica_manager.protocol.identifiers import server_of
from replica_manager.protocol.peer_messages import FetchResult

REPEAT_MS = 1_000
"""A value is requested, or an entry proposed, again after this time."""


class Ties:
    """One server's part in ending ties."""

    def __init__(self, server: int, cell: CellState, requests: RequestLog, voter: Voter) -> None:
        """`voter` notes the requests that need attention."""
        self._server = server
        self._cell = cell
        self._requests = requests
        self._voter = voter
        self._steps: dict[int, tuple[str, int]] = {}
        """Sequence number → the last step that was taken for it, and when."""

    def on_timer(self, now_ms: int, output: CoreOutput) -> list[RequestRecord]:
        """Take the next step for every tie. Return the requests that only an operator can decide."""
        for record in self._voter.unblamed:
            self._report(record, "late vote", output)
        self._voter.unblamed.clear()
        records = filter(None, map(self._requests.get, sorted(self._voter.ties)))
        tied = [record for record in records if self._is_tied(record)]
        self._voter.ties = {record.sequence for record in tied}
        self._steps = {record.sequence: self._advance(record, now_ms, output) for record in tied}
        return [record for record in tied if self._steps[record.sequence][0] == "wait"]

    def on_disputed(self, entry: ReplyDisputed, output: CoreOutput) -> None:
        """Finish a request without a reply, unless it has been decided here in the meantime."""
        record = self._requests.get(entry.sequence)
        if record is not None and self._voter.is_open(record):
            self._report(record, "reply", output)
            self._voter.record_disputed(record, entry.update)

    def _is_tied(self, record: RequestRecord) -> bool:
        outcome = self._voter.outcome_of(record) if self._voter.is_open(record) else None
        return isinstance(outcome, Exceeded) and outcome.is_tie

    def _advance(self, record: RequestRecord, now_ms: int, output: CoreOutput) -> tuple[str, int]:
        """Take the next step for a tie, and return it with its time.

        The steps are `fetch` for missing values, `propose` for an agreed update, and otherwise `wait` for an operator.
        """
        last, last_ms = self._steps.get(record.sequence, ("", 0))
        counted = self._voter.counted_votes(record)
        missing = {(int(server_of(domain)), vote) for domain, vote in counted.items() if vote not in record.values}
        if last and now_ms - last_ms < REPEAT_MS and (missing or last != "fetch"):
            return last, last_ms
        if missing:
            output.sends += [(server, FetchResult(record.sequence, vote)) for server, vote in sorted(missing)]
            return "fetch", now_ms
        if (update := self._agreed_update(record)) is not None:
            propose(ReplyDisputed(record.sequence, self._cell.sequence, update), output)
            return "propose", now_ms
        if last != "wait":
            self._report(record, "update", output)
        return "wait", now_ms

    def _agreed_update(self, record: RequestRecord) -> bytes | None:
        """Count the votes again, on the updates alone. A vote whose value has left with its server matches none."""
        digests = {vote: sha256(update).digest() for vote, (_, update) in record.values.items()}
        votes = {domain: digests.get(vote, vote) for domain, vote in record.votes.items()}
        outcome = ImageVote(self._cell, votes).count((), 0)
        if not isinstance(outcome, Stable):
            return None
        return next(record.values[vote][1] for vote, digest in digests.items() if digest == outcome.digest)

    def _report(self, record: RequestRecord, subject: str, output: CoreOutput) -> None:
        """Raise the alarm, and halt a roll-out: it must not remove the last domains that contradict its image."""
        data = {"sequence": record.sequence, "subject": subject, "votes": ImageVote(self._cell, record.votes).sides()}
        output.events.append(NamedEvent("images_differ", data))
        current = self._cell.roll_outs.current
        if current is not None and not current.halted and self._cell.is_live(self._server):
            voted = {self._cell.domains[domain].image for domain in record.votes if domain in self._cell.domains}
            if any(voted.intersection(current.new_images(server)) for server in current.targets):
                propose(HaltRollOut(current.number, f"the images differ on request {record.sequence}"), output)
