"""This server's part in a roll-out of images.

1. A server of a new cell tells what its domains have booted (`SettleImage`): its fresh ones boot that, too.
2. The lowest live server orders the next step that `cell.roll_outs.plan_roll_out` finds, as a recovery that replaces
   one domain (`RecoveryBegun`); `proactive_recovery` and `repair` take it from there.
3. The server of the domain that has to prove the new image counts its votes, and tells of them (`ProveImage`).

What speaks against the new image is found by the order itself (`cell.roll_out_entries.judge`).

Source: SPARE §4.5.4; design "Choice and evolution".
"""

from collections.abc import Container, Mapping
from typing import Any

from replica_manager.core.cell.effects import (
    ImageProved,
    ImageSettled,
    RollOutBegan,
    RollOutEnded,
    RollOutHalted,
    RollOutRefused,
    StateFormatRaised,
)
from replica_manager.core.cell.entries import (
    HaltRollOut,
    ProveImage,
    RecoveryBegun,
    RollOutBegun,
    SettleImage,
    encode_entry,
)
from replica_manager.core.cell.recoveries import RESILIENT
from replica_manager.core.cell.rollouts import COMPLETE, ROLLED_BACK, Proving, RollOut, RollStep, Waiting
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.rollout import plan_of
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.output import CoreOutput, NamedEvent
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role

ORDER_AGAIN_MS = 2_000
"""An entry that had no effect is ordered again after this long: it may have been overtaken, or lost."""

RollOutEffect = (
    ImageSettled | RollOutBegan | RollOutRefused | ImageProved | RollOutHalted | RollOutEnded | StateFormatRaised
)


class Proof:
    """The votes of one domain on a new image that became stable."""

    def __init__(self, domain: DomainId, since: int) -> None:
        """Count from the position at which the domain became active."""
        self.domain = domain
        self.votes = 0
        self._next = since

    def count(self, requests: RequestLog, through: int) -> None:
        """Count what is new up to `through`; numbers that the domain was told instead of asked are no votes."""
        for record in requests.records(self._next):
            if record.sequence > through:
                break
            if record.stable_digest is not None and record.votes.get(self.domain) == record.stable_digest:
                self.votes += 1
        self._next = max(self._next, through + 1)


class RollingOut:
    """One server's part in the roll-outs of its cell."""

    def __init__(
        self,
        server: int,
        proving_votes: int,
        cell: CellState,
        feeds: Mapping[DomainId, Feed],
        requests: RequestLog,
        buffer: UpdateBuffer,
        booted: Mapping[DomainId, str],
    ) -> None:
        """No roll-out is known of.

        Args:
            server: this one.
            proving_votes: how many a new image has to give.
            cell: the cell state.
            feeds: of the domains here.
            requests: what was voted on.
            buffer: how far everything is stable here.
            booted: what the domains here were booted from.
        """
        self._server = server
        self._proving_votes = proving_votes
        self._cell = cell
        self._feeds = feeds
        self._requests = requests
        self._buffer = buffer
        self._booted = booted
        self._ordered: dict[str, tuple[object, int]] = {}
        self.dissenters: Container[DomainId] = ()
        """Domains that prove nothing, since they are about to be suspected; its owner sets it."""
        self.proof: Proof | None = None
        """Of the domain here that proves a new image; None: none does."""
        self.asked: dict[int, int | str | None] = {}
        """What an operator asked for here, by token → number of the roll-out, or the objection; None: not ordered
        yet."""

    # -- what an operator wants --------------------------------------------------------------------------------

    def order(self, images: Mapping[int, str], token: int, output: CoreOutput) -> None:
        """Begin a roll-out; `asked` tells what comes of it if `token` is in it."""
        output.proposals.append(encode_entry(RollOutBegun(token, sorted(images.items()))))

    def halt(self, reason: str, output: CoreOutput) -> None:
        """Halt the one that is under way, if one is."""
        current = self._cell.roll_outs.current
        if current is not None:
            output.proposals.append(encode_entry(HaltRollOut(current.number, reason)))

    # -- what happens ------------------------------------------------------------------------------------------

    def on_effect(self, effect: RollOutEffect, output: CoreOutput) -> None:
        """The order says something about images."""
        data: dict[str, Any] = {"sequence": self._cell.sequence}
        match effect:
            case ImageSettled():
                kind = "image_settled"
            case RollOutBegan(number=number, token=token, images=images):
                kind, data["images"] = "roll_out_began", {str(server): image for server, image in images}
                self._answer(token, number)
            case RollOutRefused(token=token, reason=reason):
                kind = "roll_out_refused"
                self._answer(token, reason)
            case ImageProved():
                kind = "image_proved"
            case RollOutHalted():
                kind = "roll_out_halted"
            case RollOutEnded(outcome=outcome, left_out=left_out):
                kind = {COMPLETE: "roll_out_complete", ROLLED_BACK: "rolled_back"}.get(outcome, "roll_out_incomplete")
                data["left_out"] = {str(server): reason for server, reason in left_out}
            case StateFormatRaised():
                kind = "state_format_raised"
        output.events.append(NamedEvent(kind, {**effect._asdict(), **data}))

    def _answer(self, token: int, answer: int | str) -> None:
        if token in self.asked:
            self.asked[token] = answer

    # -- time --------------------------------------------------------------------------------------------------

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """A tick of a server that serves."""
        self._maybe_settle(now_ms, output)
        current = self._cell.roll_outs.current
        self._count_votes(current)
        if current is None:
            return
        if self._server == min(self._cell.live_servers, default=-1):
            self._maybe_order_step(current, now_ms, output)
        self._maybe_prove(current, now_ms, output)

    def _maybe_settle(self, now_ms: int, output: CoreOutput) -> None:
        if self._server in self._cell.roll_outs.settled:
            return
        own = [one for one in self._cell.domains_of(self._server) if one.role in (Role.ACTIVE, Role.PASSIVE)]
        images = {self._booted.get(one.domain, "") for one in own}
        formats = [self._feeds[one.domain].state_format for one in own if one.domain in self._feeds]
        # Before all of them have told in which format they give their state nothing is said.
        if len(images) == 1 and "" not in images and len(formats) == len(own) and min(formats) > 0:
            (image,) = images
            self._maybe_order("settle", image, SettleImage(self._server, image, min(formats)), now_ms, output)

    def _maybe_order_step(self, current: RollOut, now_ms: int, output: CoreOutput) -> None:
        recoveries = self._cell.recoveries
        if recoveries.current is not None or self._cell.restarting is not None:
            return
        step = plan_of(self._cell, current)
        if isinstance(step, RollStep):
            number = recoveries.begun_count + 1
            entry = RecoveryBegun(RESILIENT, number, 0, step.server, step.place.value, step.image)
            self._maybe_order("step", (number, step), entry, now_ms, output)

    def _count_votes(self, current: RollOut | None) -> None:
        proving = DomainId("" if current is None else current.proving)
        feed, record = self._feeds.get(proving), self._cell.domains.get(proving)
        if feed is None or record is None:
            self.proof = None
            return
        if self.proof is None or self.proof.domain != proving:
            self.proof = Proof(proving, record.since)
        self.proof.count(self._requests, min(self._buffer.prefix, feed.confirmed))

    def _maybe_prove(self, current: RollOut, now_ms: int, output: CoreOutput) -> None:
        """Not before the domain that it replaces is gone: until then that one's votes may be the ones that decide."""
        proof, recovery = self.proof, self._cell.recoveries.current
        if (
            proof is None
            or proof.votes < self._proving_votes
            or recovery is not None
            or proof.domain in self.dissenters
        ):
            return
        entry = ProveImage(proof.domain, current.number, proof.votes)
        self._maybe_order("proof", proof.domain, entry, now_ms, output)

    def _maybe_order(
        self,
        what: str,
        subject: object,
        entry: SettleImage | RecoveryBegun | ProveImage,
        now_ms: int,
        output: CoreOutput,
    ) -> None:
        """Order something new, or what was ordered long enough ago."""
        subject_before, ordered_ms = self._ordered.get(what, (None, 0))
        if subject_before == subject and now_ms - ordered_ms < ORDER_AGAIN_MS:
            return
        self._ordered[what] = (subject, now_ms)
        output.proposals.append(encode_entry(entry))

    # -- looking -----------------------------------------------------------------------------------------------

    def describe(self) -> str:
        """Return what the roll-out that is under way does now, for people; empty: none is."""
        current, recovery = self._cell.roll_outs.current, self._cell.recoveries.current
        if current is None:
            return ""
        if recovery is not None and recovery.place is not None:
            server = next((one.server for one in recovery.renewals), "?")
            return f"server {server}: a domain on {recovery.image} for the {recovery.place.value} one, {recovery.stage}"
        match plan_of(self._cell, current):
            case Proving(server=server, domain=domain):
                return f"server {server}: {domain} proves the image"
            case Waiting(reason=reason):
                return f"waits: {reason}"
            case RollStep(server=server, place=place):
                return f"server {server}: its {place.value} domain is next"
            case _:
                return "ends"
