"""The rules of best-effort determinism, taken out one at a time."""

from exec_wrapper.protocol.wire import SyncBefore, ToWrapper
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.execution.tentative_feed import TentativeFeed
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.disputes import Disputes
from replica_manager.core.voting.settling_voter import SettlingVoter
from replica_manager.core.voting.split_votes import VOID, is_write, judge_split_votes
from replica_manager.core.voting.vote_count import Stable, VoteOutcome
from replica_manager.protocol.roles import Role
from tests.simulation.cell.canary import Canary, Plant, in_part
from tests.simulation.cell.options import Options
from tests.simulation.cell.server import SimulatedServer


class SettlesByItself(SettlingVoter):
    """Rule 1: uses an update as soon as it sees `T` votes for it."""

    def _maybe_propose(self, record: RequestRecord, result: bytes, cause: str, output: CoreOutput) -> None:
        if is_write(result) and result in record.values:
            self._finish(record, result, record.values[result])
        else:
            super()._maybe_propose(record, result, cause, output)


class TakesAnyReadForClosed(SettlingVoter):
    """Rule 2: `T` votes without update need no entry, whichever servers they come from."""

    def _is_closed(self, record: RequestRecord) -> bool:
        reads = [vote for vote in record.votes.values() if not is_write(vote)]
        return len(reads) >= self._cell.threshold or super()._is_closed(record)


class ExecutesAgain(SettlingVoter):
    """Rule 3: a restart voids nothing here."""

    def on_restarted(self) -> None:
        pass


class VotesAhead(SettlingVoter):
    """Rule 4: sends votes that rest on tentative updates."""

    def _reconcile(self, feed: TentativeFeed, output: CoreOutput) -> None:
        for tentative in feed.tentative:
            record = self._requests.get(tentative.answer.sequence)
            if record is not None and not tentative.digest:
                self._vote(feed.domain, record, tentative, output)
        super()._reconcile(feed, output)


class BelievesAnyReply(SettlingVoter):
    """Rule 5: agreement on the update is enough for a reply."""

    def outcome_of(self, record: RequestRecord) -> VoteOutcome:
        votes = list(self.counted_votes(record).values())
        if len(votes) >= self._cell.threshold and len({vote[32:] for vote in votes}) == 1:
            return Stable(max(votes), ())
        return super().outcome_of(record)


class VoidsAtOnce(SettlingVoter):
    """Does not ask passive replicas."""

    def _count_domains(self, record: RequestRecord, *, may_write: bool) -> VoteOutcome:
        votes = self.counted_votes(record)
        silent = self._silent(Role.ACTIVE, votes)
        outcome = judge_split_votes(votes.values(), self._cell.threshold, 0, silent, 0, may_write=True, is_late=False)
        return outcome if outcome == Stable(VOID, ()) else super()._count_domains(record, may_write=may_write)


class NeverRewinds(TentativeFeed):
    def reject(self) -> None:
        self.confirm()


class SyncsWhatIsTentative(TentativeFeed):
    def _sync_frame(self) -> ToWrapper:
        self._syncing_before = self.previous + 1
        return SyncBefore(self._syncing_before)


class ReplacesEveryDissenter(Disputes):
    def _maybe_replace(self, now_ms: int, output: CoreOutput, *, is_serving: bool) -> None:
        self._replace_due_ms = 0
        super()._maybe_replace(now_ms, output, is_serving=is_serving)


class ReplacesNoDissenter(Disputes):
    def _maybe_replace(self, now_ms: int, output: CoreOutput, *, is_serving: bool) -> None:
        self.dissents.clear()


def in_feeds(planted: type[TentativeFeed]) -> Plant:
    def plant(server: SimulatedServer) -> None:
        for feed in server.core.feeds.values():
            feed.__class__ = planted

    return plant


def in_disputes(planted: type[Disputes]) -> Plant:
    def plant(server: SimulatedServer) -> None:
        server.core.parts.settling.disputes.__class__ = planted

    return plant


def is_nondeterministic(options: Options) -> bool:
    return bool(options.nondeterministic_shares)


def has_liar(options: Options) -> bool:
    return options.is_best_effort and options.domain_faults > 0 and "votes" in options.kinds


def loses_power(options: Options) -> bool:
    return is_nondeterministic(options) and options.power_losses > 0


WRONG = "^linearizable|^only what is right|^state"
SETTLEMENT_CANARIES = {
    "settles-by-itself": Canary(in_part("voter", SettlesByItself), WRONG, is_nondeterministic),
    "closes-reads-early": Canary(
        in_part("voter", TakesAnyReadForClosed), f"{WRONG}|answered as a read", is_nondeterministic
    ),
    "executes-again": Canary(in_part("voter", ExecutesAgain), f"{WRONG}|^deterministic requests", loses_power),
    "votes-ahead": Canary(in_part("voter", VotesAhead), f"{WRONG}|^correct domains agree", is_nondeterministic),
    "believes-any-reply": Canary(in_part("voter", BelievesAnyReply), WRONG, has_liar),
    "voids-at-once": Canary(in_part("voter", VoidsAtOnce), "^deterministic requests are answered", has_liar),
    "never-rewinds": Canary(in_feeds(NeverRewinds), f"{WRONG}|^correct domains agree", is_nondeterministic),
    "syncs-what-is-tentative": Canary(
        in_feeds(SyncsWhatIsTentative), "below what is synced|^only settled state", is_nondeterministic
    ),
    "replaces-every-dissenter": Canary(
        in_disputes(ReplacesEveryDissenter), "^one replacement per interval", is_nondeterministic
    ),
    "replaces-no-dissenter": Canary(in_disputes(ReplacesNoDissenter), "^liars are retired", has_liar),
}
