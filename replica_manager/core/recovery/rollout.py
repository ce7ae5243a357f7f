"""This server's part in rolling out a new image.

1. In a new cell, each server reports the image that its domains booted (`SettleImage`). Its fresh domains boot it too.
2. The lowest live server proposes the next step of the plan in `core.cell.rollouts`. A step is a recovery that replaces
   one domain (`RecoveryBegun`); `proactive_recovery` and `repair` carry it out.
3. The server whose domain has to prove the new image counts its stable votes and reports them (`ProveImage`).

Evidence against the new image is evaluated when entries are applied, in `core.cell.transitions.rollout`.

Source: SPARE §4.5.4.

A roll-out is a pure plan over the agreed state, so it survives crashes, and a rollback is the same plan with the old
images. The new image replaces the active domain first, so the passive replica remains as a fallback. Every server
proves the image, since it may behave differently on another host. No other recovery starts meanwhile, because it would
move roles and the image with them. Adapters convert state formats, because managers never interpret service data. All
domains use one format, or their snapshots could not be compared. Replies and updates have no format, so a patch must
not change them for existing requests. See rule M5.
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
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.presence import is_managers_run
from replica_manager.protocol.identifiers import DomainId, generation_of
from replica_manager.protocol.image_sets import image_set
from replica_manager.protocol.reasons import DISSENT, DOMAIN_SUSPECTED
from replica_manager.protocol.roles import Role

ORDER_AGAIN_MS = 2_000
"""An entry that had no effect is proposed again after this time: it may have been lost, or ignored as stale."""

RollOutEffect = (
    ImageSettled | RollOutBegan | RollOutRefused | ImageProved | RollOutHalted | RollOutEnded | StateFormatRaised
)


class Proof:
    """Counts the votes of one domain on a new image that match the stable digest."""

    def __init__(self, domain: DomainId, since: int) -> None:
        """Count from `since`, the position at which the domain became active."""
        self.domain = domain
        self.votes = 0
        self._next = since

    def count(self, requests: RequestLog, through: int) -> None:
        """Count new votes up to `through`. A request that the domain applied as an update has no vote from it.

        A gateway's messages and the managers' runs do not count. They alone would prove an image whose service cannot
        answer a request.
        """
        for record in requests.records(self._next):
            if record.sequence > through:
                break
            if record.stable_digest is not None and record.votes.get(self.domain) == record.stable_digest:
                self.votes += not (record.is_from_gateway or is_managers_run(record))
        self._next = max(self._next, through + 1)


class RollOutDriver:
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
        dissenters: Container[DomainId],
        *,
        has_second_image: bool = False,
    ) -> None:
        """Create the roll-out logic of one server.

        `proving_votes` stable votes prove a new image. `booted` has the image that each local domain booted.
        `dissenters` cannot prove an image, because they are about to be suspected.
        """
        self._server = server
        self._proving_votes = proving_votes
        self._cell = cell
        self._feeds = feeds
        self._requests = requests
        self._buffer = buffer
        self._booted = booted
        self._has_second_image = has_second_image
        self._ordered: dict[str, tuple[object, int]] = {}
        self._dissenters = dissenters
        self.keeps_server = False
        """Whether the service has a kept server."""
        self.proof: Proof | None = None
        """The vote count of the local domain that is proving a new image; None if there is none."""
        self.asked: dict[int, int | str | None] = {}
        """Operator commands received here: token → roll-out number, or reason for refusal; None: not delivered yet."""

    # -- operator commands -------------------------------------------------------------------------------------

    def order(self, images: Mapping[int, str], token: int, output: CoreOutput) -> None:
        """Propose a roll-out. If `token` is a key of `asked`, the result is stored there."""
        output.proposals.append(encode_entry(RollOutBegun(token, sorted(images.items()))))

    def halt(self, reason: str, output: CoreOutput) -> None:
        """Propose to halt the current roll-out, if there is one."""
        current = self._cell.roll_outs.current
        if current is not None:
            output.proposals.append(encode_entry(HaltRollOut(current.number, reason)))

    # -- events ------------------------------------------------------------------------------------------------

    def on_effect(self, effect: RollOutEffect, output: CoreOutput) -> None:
        """Report the effect of an entry about images as an event."""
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
        """Propose the next step, if any. Called only while this server is serving."""
        self._maybe_settle(now_ms, output)
        current = self._cell.roll_outs.current
        self._count_votes(current)
        if current is None:
            return
        if self.keeps_server and not current.halted and (outvoted := self._outvoted_on_new_image(current)):
            reason = DOMAIN_SUSPECTED.format(domain=outvoted, reason=DISSENT)
            self._maybe_order("halt", current.number, HaltRollOut(current.number, reason), now_ms, output)
            return
        if self._server == min(self._cell.live_servers, default=-1):
            self._maybe_order_step(current, now_ms, output)
        self._maybe_prove(current, now_ms, output)

    def _outvoted_on_new_image(self, current: RollOut) -> str:
        """A kept server's stop is not part of the proof, so a later dissent counts against the image too (J9)."""
        for record in (*self._cell.domains_in(Role.ACTIVE), *self._cell.domains_in(Role.PASSIVE)):
            is_outvoted = record.domain in self._dissenters or record.suspicion == DISSENT
            if is_outvoted and record.image in current.new_images(record.server):
                return record.domain
        return ""

    def _maybe_settle(self, now_ms: int, output: CoreOutput) -> None:
        """In a new cell, report this server's images with `SettleImage`, once all its domains have reported."""
        if self._server in self._cell.roll_outs.settled:
            return
        own = [record for record in self._cell.domains_of(self._server) if record.role in (Role.ACTIVE, Role.PASSIVE)]
        # `SettleImage` names the image of generation 1 first, and that of generation 2 last.
        own.sort(key=lambda record: generation_of(record.domain) == 2)
        images = list(dict.fromkeys(self._booted.get(record.domain, "") for record in own))
        is_complete = len(images) == 1
        if self._has_second_image:
            is_complete = len(own) > 1 and len(images) <= 2
        formats = [self._feeds[record.domain].state_format for record in own if record.domain in self._feeds]
        # Wait until every local domain has reported its snapshot format.
        if is_complete and "" not in images and len(formats) == len(own) and min(formats) > 0:
            image = image_set(images)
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
        """Propose `ProveImage`, but not before the replaced domain is retired: until then its votes may decide."""
        proof, recovery = self.proof, self._cell.recoveries.current
        if (
            proof is None
            or proof.votes < self._proving_votes
            or recovery is not None
            or proof.domain in self._dissenters
        ):
            return
        entry = ProveImage(proof.domain, current.number, proof.votes)
        self._maybe_order("proof", proof.domain, entry, now_ms, output)

    def _maybe_order(
        self,
        what: str,
        subject: object,
        entry: SettleImage | RecoveryBegun | ProveImage | HaltRollOut,
        now_ms: int,
        output: CoreOutput,
    ) -> None:
        """Propose `entry` if its subject is new, or if the previous proposal is old enough to be repeated."""
        subject_before, ordered_ms = self._ordered.get(what, (None, 0))
        if subject_before == subject and now_ms - ordered_ms < ORDER_AGAIN_MS:
            return
        self._ordered[what] = (subject, now_ms)
        output.proposals.append(encode_entry(entry))

    # -- status ------------------------------------------------------------------------------------------------

    def describe(self) -> str:
        """Describe the current step of the roll-out for an operator; empty if there is no roll-out."""
        current, recovery = self._cell.roll_outs.current, self._cell.recoveries.current
        if current is None:
            return ""
        if recovery is not None and recovery.place is not None:
            server = next((renewal.server for renewal in recovery.renewals), "?")
            return (
                f"server {server}: replacing the {recovery.place.value} domain with one on {recovery.image}, "
                f"{recovery.stage}"
            )
        match plan_of(self._cell, current):
            case Proving(server=server, domain=domain):
                return f"server {server}: {domain} is proving the image"
            case Waiting(reason=reason):
                return f"waiting: {reason}"
            case RollStep(server=server, place=place):
                return f"server {server}: its {place.value} domain is next"
            case _:
                return "finishing"
