"""One server's response to votes that are wrong, late or too few.

A domain is proven faulty only by a contradiction (`on_contradiction`). A late domain is merely suspected. If the lowest
open request cannot reach `T` equal votes, the server proposes `Stalled`, which opens a round. In a round, servers
resend their votes and offer their passive replicas; an accepted `Offer` makes the replica active.

Source: SPARE §4.4.2, §4.4.3.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from replica_manager.core.cell.effects import RoundOpened
from replica_manager.core.cell.entries import Convicted, Demote, Offer, Promote, Stalled, encode_entry
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.cell.transitions.images import has_image_rule
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.faults.overload import Overload
from replica_manager.core.faults.resolution import held_data
from replica_manager.core.faults.role_plan import plan_roles
from replica_manager.core.faults.stall_clock import StallClock
from replica_manager.core.faults.state_rest import StateRest
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.vote_count import Diverged, Exceeded, Stable
from replica_manager.core.voting.voter import Contradiction, Voter
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.peer_messages import StableNotice, Votes
from replica_manager.protocol.roles import DomainRecord, Role

SCOUT_WAITS_MAX = 10
"""Timeouts without a vote from any scout, after which a server that lost a domain to the request tries again."""
ALERT_SHARE = 0.5
"""Fraction of the stall timeout after which passive replicas are resumed, so that this overlaps with ordering."""


@dataclass(frozen=True, slots=True)
class FaultSettings:
    """Timeouts and delays of fault handling."""

    stall_start_ms: int
    stall_max_ms: int
    offer_delay_ms: int = 3
    """A server whose active domain has voted waits this long, so that other servers offer first."""
    activation_ms: int = 2_000
    """Grace period after an activation, in which no vote is late. The domain must resume and catch up, which takes an
    emulated VM about a second. Without it, each activated domain would be suspected and replaced in turn.
    """
    plan_delay_ms: int = 500
    """The planner acts only after roles have been unchanged for this long."""
    extra_active: int = 0
    """Number of active domains wanted beyond `T`, for services whose replicas are sometimes slow."""
    may_restart: bool = False
    """Whether a domain may have to start its application before it can vote. Only its own server learns of that."""
    boot_ms: int = 0
    """How long an activated domain may need to boot, if passive replicas are stopped; otherwise 0."""


class FaultHandling:
    """Detects stalled votes, offers passive replicas, and runs the role planner."""

    def __init__(
        self,
        server: int,
        settings: FaultSettings,
        cell: CellState,
        requests: RequestLog,
        buffer: UpdateBuffer,
        feeds: Mapping[DomainId, Feed],
        voter: Voter,
        rest: StateRest,
    ) -> None:
        """Start with no stall and no offer."""
        self._server = server
        self._settings = settings
        self._cell = cell
        self._requests = requests
        self._buffer = buffer
        self._feeds = feeds
        self._voter = voter
        self._rest = rest
        self.clock = StallClock(settings.stall_start_ms, settings.stall_max_ms)
        self.overload = Overload(server)
        self.keeps_server = False
        """Whether the service has a kept server, for which two domains of each server are active (J1)."""
        self._quarantined = 0
        """The request that this server has quarantined because no further domain can be risked on it; 0: none."""
        self._looked_ms = 0
        self._grace_until_ms = 0
        self._stalls: dict[int, _Stall] = {}
        self._convicting: set[DomainId] = set()
        self._offer_due_ms: dict[DomainId, int] = {}
        self._offered: tuple[int, set[DomainId]] = (0, set())
        """A round's number, and the local domains that were offered in it."""
        self._ahead: tuple[int, set[DomainId]] = (0, set())
        """The same for the offers that were made before their round opened."""
        self._roles_seen = (0, 0)
        """The position of the last role change, and the time from which the planner's delay counts."""
        self._planned_at = self._recounted_at = -1

    # -- findings of the voter ---------------------------------------------------------------------------------

    def on_contradiction(self, finding: Contradiction, output: CoreOutput) -> None:
        """Propose `Convicted` for a domain that contradicted the stable digest or its own earlier vote.

        Both prove a fault. A correct domain also cast the stable digest, correct domains agree, and each votes once. No
        signature is needed, because only trusted replica managers forward votes.
        """
        may_resume = any(finding.domain in absence.disks for absence in self._cell.absences.values())
        if finding.domain in self._convicting or not (self._cell.is_counted(finding.domain) or may_resume):
            return
        self._convicting.add(finding.domain)
        reason = f"its vote on {finding.sequence} {finding.kind}"
        entry = Convicted(finding.domain, finding.sequence, reason, self._cell.sequence)
        output.proposals.append(encode_entry(entry))

    def lowest_open(self) -> RequestRecord | None:
        """Return the lowest request that is not stable on this server."""
        for record in self._requests.records(self._buffer.prefix + 1):
            if record.stable_digest is None:
                return record
        return None

    # -- stalls ------------------------------------------------------------------------------------------------

    def look(self, now_ms: int, output: CoreOutput) -> None:
        """Check the lowest open request for a stall. Call it on every tick and after every input that may affect it.

        In a mode without voting nothing stalls; a slow domain is detected by its own server (`watch`).
        """
        if not self._cell.mode.is_voting:
            return
        record = self.lowest_open()
        if record is None:
            self.clock.watch(0, now_ms, has_vote=False)
            self._stalls.clear()
            self._set_alert(self._lacks_voters(), output)
            return
        if record.stalled_ms == 0:
            record.stalled_ms = now_ms  # the request was read from the log before the first tick
        self.clock.watch(record.sequence, now_ms, has_vote=bool(record.votes))
        outcome = self._voter.outcome_of(record)
        if isinstance(outcome, Stable) and self._cell.mode.is_best_effort:
            self.clock.restart(now_ms)  # the request waits for its entry or its value, not for a domain
            self._set_alert(self._lacks_voters(), output)
            return
        is_deadly = self._is_deadly(record, now_ms, output)
        if isinstance(outcome, Exceeded) or record.is_held or record.is_frozen or is_deadly:
            # There may be more than f' faults. Activating more domains would only risk their state too.
            self._set_alert(False, output)
            return
        if self._rest.is_blocking and self._rest.is_resting(record.sequence, self._awaited(record), now_ms):
            self.clock.restart(now_ms)
        result_bytes = max((len(reply) + len(update) for reply, update in record.values.values()), default=0)
        # The fraction of the stall timeout that has passed.
        share = self.clock.share(now_ms, record.payload_bytes + result_bytes)
        is_late = share >= 1 and now_ms >= self._grace_until_ms
        has_diverged = isinstance(outcome, Diverged)
        self._set_alert(has_diverged or share >= ALERT_SHARE or self._lacks_voters(), output)
        if has_diverged or is_late:
            self._note_stall(record, now_ms, has_diverged, output)
            self._maybe_stall(record, now_ms, is_late, has_diverged, output)

    def _is_deadly(self, record: RequestRecord, now_ms: int, output: CoreOutput) -> bool:
        """Whether the request seems to have crashed a domain, and no domain has voted on it yet.

        Newly activated domains wait for a vote from a domain that was active before the crash. If none of those is
        left, the request is quarantined, even if the crashes were attributed to different requests because replies were
        lost. The exception is crashes on at most `f'` servers, which ordinary faults can explain. One domain on another
        server (a scout) then executes the request, and the others wait for its vote. The scout may be faulty too. If it
        stays silent another is added, as long as at most `f'+1` servers would have lost a domain.

        A faulty scout that works slowly through a backlog could delay the cell for hours. A cell that reboots crashed
        domains loses no state by one more crash, so in the end it tries one domain on an affected server, once.
        """
        if record.votes:
            if self._quarantined == record.sequence:  # a vote was still in flight
                self._quarantined, record.is_held = 0, False
                output.events.append(NamedEvent("request_released", {"sequence": record.sequence}))
            return False
        if not record.deadly_at:
            return False
        active = self._cell.domains_in(Role.ACTIVE)
        if record.is_held or any(one.since < record.deadly_at for one in active):
            return True
        # One per server: the bound counts servers here, since a hypervisor crash may stop both domains of a server.
        candidates = list({one.server: one.domain for one in active if one.server not in record.dead_on}.values())
        scouts_max = record.crashes_tolerated + 1 - len(record.dead_on)
        if scouts_max > 0 and (candidates or not active):
            if record.scouted_ms is None and candidates:
                record.scouted_ms = now_ms
            waited_ms = 0 if record.scouted_ms is None else now_ms - record.scouted_ms
            wait_ms, boot_ms = self._settings.activation_ms + self.clock.limit_ms, self._settings.boot_ms
            retried = {domain for domain in record.scouts if int(server_of(domain)) in record.dead_on}
            if not retried and waited_ms >= SCOUT_WAITS_MAX * wait_ms + boot_ms and is_reviving(self._cell):
                retried = set([one.domain for one in active if one.server in record.dead_on][:1])
            record.scouts = frozenset(candidates[: min(scouts_max, 1 + waited_ms // wait_ms)]) | retried
        else:
            self._quarantined, record.is_held = record.sequence, True
            output.events.append(NamedEvent("request_held", held_data(self._requests, record.sequence)))
        return True

    def _awaited(self, record: RequestRecord) -> list[DomainId]:
        """Return the active domains whose vote on a request is outstanding, except suspected ones."""
        active = self._cell.domains_in(Role.ACTIVE)
        return [one.domain for one in active if one.domain not in record.votes and not one.suspicion]

    def on_activated(self, now_ms: int) -> None:
        """Start the grace period for a newly activated domain, which cannot vote immediately."""
        self._grace_until_ms = now_ms + self._settings.activation_ms
        self.clock.forgive()

    def _lacks_voters(self) -> bool:
        """Whether fewer than `T` domains are active according to the agreed log.

        Local knowledge of a crash is ignored on purpose. A passive replica that was resumed at once could execute the
        request that caused the crash, before the entries that identify this request are delivered.
        """
        return len(self._cell.domains_in(Role.ACTIVE)) < self._cell.threshold

    def _note_stall(self, record: RequestRecord, now_ms: int, has_diverged: bool, output: CoreOutput) -> None:
        if record.stalled_ms is None:
            record.stalled_ms = now_ms
            output.events.append(NamedEvent("stall_began", {"sequence": record.sequence, "diverged": has_diverged}))

    def _set_alert(self, is_alert: bool, output: CoreOutput) -> None:
        for feed in self._feeds.values():
            # A boot would gain only the time for ordering an offer, and takes CPU time from the domains that are late.
            is_wanted = is_alert and feed.role is Role.PASSIVE and not feed.is_stopped
            if is_wanted and feed.is_linked and not feed.is_alert:
                output.events.append(NamedEvent("sleeper_alerted", {"domain": feed.domain}))
            feed.is_alert = is_wanted

    def _maybe_stall(
        self, record: RequestRecord, now_ms: int, is_late: bool, has_diverged: bool, output: CoreOutput
    ) -> None:
        """Propose `Stalled`, and repeat it with exponential backoff while the request stays open."""
        stall = self._stalls.get(record.sequence)
        if stall is None:
            self._stalls = {record.sequence: _Stall()}  # one `Stalled` also covers all later requests
            stall = self._stalls[record.sequence]
        current = self._cell.round
        is_answered = current is not None and current.is_complete and current.opened_at >= stall.round_from
        if now_ms < stall.due_ms and not (has_diverged and is_answered):
            return
        stall.attempts += 1
        stall.round_from = self._cell.sequence + 1
        stall.due_ms = now_ms + min(self._settings.stall_max_ms, self.clock.limit_ms << min(stall.attempts - 1, 8))
        self._order_stalled(record, is_late, output)

    def _order_stalled(self, record: RequestRecord, is_late: bool, output: CoreOutput) -> None:
        """Propose `Stalled` with the number of domains needed. Outstanding votes may still match, unless they
        are late.
        """
        votes = self._voter.counted_votes(record)
        matching = max(Counter(votes.values()).values(), default=0)
        silent = len(self._cell.silent(Role.ACTIVE, votes))
        count = max(1, self._cell.threshold - matching - (0 if is_late else silent))
        # A correct domain is late if it must rewind or boot, or its host is overloaded. Only its server judges that.
        may_rewind = self._cell.mode.is_best_effort or self._settings.may_restart or self._settings.boot_ms > 0
        is_excused = may_rewind or self.overload.excuses(self._awaited(record), self._voter.now_ms)
        suspects = is_late and not is_excused
        stalled = Stalled(record.sequence, self._cell.sequence, sorted(votes), count, suspects)
        output.proposals.append(encode_entry(stalled))
        data = {"sequence": record.sequence, "contributed": sorted(votes), "count": count, "late": is_late}
        output.events.append(NamedEvent("vote_stalled", data))
        is_searching = self._cell.round is not None and not self._cell.round.is_complete
        if not is_searching and all(active.domain in votes for active in self._cell.domains_in(Role.ACTIVE)):
            self._offer_ahead(output)

    # -- rounds ------------------------------------------------------------------------------------------------

    def on_round_opened(self, effect: RoundOpened, now_ms: int, output: CoreOutput) -> None:
        """Help to end the stall: resend votes and the stable digest, and offer passive replicas."""
        for stall in self._stalls.values():
            # Give this round a full timeout, whichever server proposed it.
            stall.due_ms = max(stall.due_ms, now_ms + self.clock.limit_ms)
        record = self._requests.get(effect.sequence) if effect.sequence else self.lowest_open()
        if record is not None and record.stable_digest is None:
            self._note_stall(record, now_ms, False, output)
        if self._lacks_voters() and not (record is not None and record.is_held):
            self._set_alert(True, output)  # resume the passive replicas while their offers are being ordered
        self._send_again(effect, output)
        own_active = [feed.domain for feed in self._feeds.values() if feed.role is Role.ACTIVE]
        has_contributed = any(domain in effect.contributed for domain in own_active)
        may_wait = has_contributed if effect.sequence else bool(own_active)
        delay_ms = self._settings.offer_delay_ms if may_wait else 0
        self._offer_due_ms = dict.fromkeys(self._feeds, now_ms + delay_ms)
        if self._ahead[0] == effect.round_number:
            # Repeat an early offer only in case it was lost, but before the next round may be due.
            self._offer_due_ms |= dict.fromkeys(self._ahead[1], now_ms + self.clock.limit_ms // 2)
        self.offer(now_ms, output)

    def _send_again(self, effect: RoundOpened, output: CoreOutput) -> None:
        record = self._requests.get(effect.sequence)
        if record is None:
            return
        # Never announce a skip as stable: a peer that has not delivered it would send it to a client as a reply.
        if record.stable_digest is not None and not record.is_skipped:
            output.broadcasts.append(StableNotice([record.sequence], record.stable_digest))
        for domain in self._feeds:
            vote = record.votes.get(domain)
            if vote is not None and domain not in effect.contributed:
                output.broadcasts.append(Votes(domain, [record.sequence], vote))

    def _wants_offers(self) -> bool:
        current = self._cell.round
        if current is None or current.is_complete:
            return False
        if len(self._cell.domains_in(Role.ACTIVE)) < self._cell.threshold:
            return True  # even if the round's request is stable by now: no other round opens while this one is open
        if current.sequence == 0:
            return False
        record = self._requests.get(current.sequence)
        return record is not None and record.stable_digest is None and not record.is_held

    def _offer_ahead(self, output: CoreOutput) -> None:
        """Offer the clean local passive replicas for the round that was just proposed, before it opens.

        Both entries are then ordered together, which saves one round of agreement. This is done only if all active
        domains have voted, so that no other server should offer first. If another entry opens a round with this number,
        the offer applies to it. If none does, or the offer is delivered first, it is ignored and repeated once the
        round is open. It is not done after a crash, because the request may crash the passive replicas too.
        """
        number = self._cell.rounds.opened_count + 1
        if self._ahead[0] == number:
            return
        clean = [domain for domain in self._available_passives() if not self._cell.domains[domain].suspicion]
        self._ahead = (number, set(clean))
        for domain in clean:
            self._order_offer(domain, number, output)

    def _order_offer(self, domain: DomainId, round_number: int, output: CoreOutput) -> None:
        output.proposals.append(encode_entry(Offer(domain, round_number, self._cell.sequence)))
        output.events.append(NamedEvent("offer_ordered", {"domain": domain, "round": round_number}))

    def _available_passives(self) -> list[DomainId]:
        return [
            feed.domain
            for feed in self._feeds.values()
            if feed.role is Role.PASSIVE
            and feed.power is not Power.GONE
            and feed.is_linked
            and feed.domain in self._cell.domains
        ]

    def offer(self, now_ms: int, output: CoreOutput) -> None:
        """Offer each local passive replica once in the current round, when its delay has passed."""
        current = self._cell.round
        if current is None or not self._wants_offers():
            return
        if self._offered[0] != current.number:
            self._offered = (current.number, set())
        for domain, due_ms in self._offers_due(now_ms):
            if now_ms >= due_ms:
                self._offered[1].add(domain)
                self._order_offer(domain, current.number, output)

    def _offers_due(self, now_ms: int) -> list[tuple[DomainId, int]]:
        due = []
        has_clean = any(record.is_clean_passive for record in self._cell.domains_in(Role.PASSIVE))
        for domain in self._available_passives():
            if domain in self._offered[1]:
                continue
            # A suspected replica is offered only if no clean one was. It waits half a timeout, because the next round
            # may open after `limit_ms` and would restart its delay.
            is_second_choice = bool(self._cell.domains[domain].suspicion) and has_clean
            wait_ms = self.clock.limit_ms // 2 if is_second_choice else 0
            due.append((domain, self._offer_due_ms.get(domain, now_ms) + wait_ms))
        return due

    def next_due_ms(self, now_ms: int) -> int | None:
        """Return when the next offer is due, so that it need not wait for a tick; None if there is none."""
        if not self._wants_offers():
            return None
        return min((due_ms for _, due_ms in self._offers_due(now_ms)), default=None)

    # -- time --------------------------------------------------------------------------------------------------

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """Check for stalls, due offers and role changes. If this process was paused, restart the stall clock first."""
        if self._looked_ms and now_ms - self._looked_ms > self.clock.limit_ms // 2:
            self.clock.restart(now_ms)
        self._looked_ms = now_ms
        self.look(now_ms, output)
        if self._cell.table.records.is_mixed:
            self._maybe_recount()
        self.offer(now_ms, output)
        self._plan(now_ms, output)

    def _maybe_recount(self) -> None:
        """Whether a result waits for another image also depends on suspicions and on the roll-out (S11)."""
        if self._recounted_at != self._cell.roles_changed_at and has_image_rule(self._cell):
            self._recounted_at = self._cell.roles_changed_at
            self._voter.recount()

    def _plan(self, now_ms: int, output: CoreOutput) -> None:
        """On the lowest live server, propose the next step towards normal roles once roles have stopped changing."""
        changed_at = self._cell.roles_changed_at
        if self._roles_seen[0] != changed_at:
            self._roles_seen = (changed_at, now_ms)
        is_quiet = now_ms - self._roles_seen[1] >= self._settings.plan_delay_ms
        if self._server != min(self._cell.live_servers) or not is_quiet or self._planned_at == self._cell.sequence:
            return
        active, passive = self._cell.lasting, self._cell.domains_in(Role.PASSIVE)
        rolling, threshold, extra = self._cell.roll_outs.current, self._cell.threshold, self._settings.extra_active
        if self.keeps_server:
            extra = max(extra, self._wanted_for_kept_server(active) - threshold)
        proving = "" if rolling is None else rolling.proving
        voters, dissenters = self._newest_voters(), self._newest_dissenters()
        is_mixed = self._cell.table.records.is_mixed and has_image_rule(self._cell)
        step = plan_roles(active, passive, threshold, extra, voters, proving, dissenters, keeps_images=is_mixed)
        if step is None or (not step.is_promotion and self._is_stalled()):
            return
        self._planned_at = self._cell.sequence
        self._roles_seen = (changed_at, now_ms)
        kind = Promote if step.is_promotion else Demote
        output.proposals.append(encode_entry(kind(step.domain, self._cell.sequence)))
        data = {"domain": step.domain, "to": "active" if step.is_promotion else "passive", "reason": step.reason}
        output.events.append(NamedEvent("role_planned", data))

    def _wanted_for_kept_server(self, active: Sequence[DomainRecord]) -> int:
        """All domains should be active (J1). A suspected one is demoted first, or its successor would not retire it."""
        healthy, each = [record.server for record in active if not record.suspicion], len(self._cell.mode.first_roles)
        if len(healthy) < len(active):
            return len(healthy)
        spare = (record.server for record in self._cell.domains_in(Role.PASSIVE) if record.is_clean_passive)
        is_uneven = any(healthy.count(server) < each for server in spare)
        return len(active) + 1 if is_uneven else each * len(self._cell.live_servers)

    def _is_stalled(self) -> bool:
        """Whether a request is stalled. A domain that was activated for it must not be demoted before it can vote.

        A VM may need longer than `plan_delay_ms` to resume and execute. Without this check it would be demoted, offered
        in the next round, and demoted again.
        """
        record = self.lowest_open()
        return record is not None and record.stalled_ms is not None and not record.is_held

    def _newest_voters(self) -> set[DomainId] | None:
        """Return the domains that voted on the newest stable request in memory; None if there is no such request."""
        for sequence in range(self._requests.last, self._requests.first - 1, -1):
            record = self._requests.get(sequence)
            if record is not None and record.stable_digest is not None:
                if self._cell.mode.is_best_effort and record.failure is None:
                    # A dissenter stays until it is replaced, and the others must be able to answer without it.
                    return {domain for domain, vote in record.votes.items() if vote == record.stable_digest}
                return set(record.votes)
        return None

    def _newest_dissenters(self) -> set[DomainId]:
        """Return the domains that were outvoted on the request that `_newest_voters` uses."""
        if not self._cell.mode.is_best_effort:
            return set()
        records = (self._requests.get(number) for number in range(self._requests.last, self._requests.first - 1, -1))
        newest = next((record for record in records if record is not None and record.stable_digest is not None), None)
        return set() if newest is None else set(newest.votes) - (self._newest_voters() or set())


@dataclass(slots=True)
class _Stall:
    """The `Stalled` entries that this server has proposed for the lowest open request."""

    attempts: int = 0
    due_ms: int = 0
    """When the next `Stalled` may be proposed. It is proposed earlier if the round is complete and votes diverge."""
    round_from: int = 0
    """A round that opens at or after this position is the response to the latest attempt."""
