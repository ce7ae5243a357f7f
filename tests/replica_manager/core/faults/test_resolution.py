"""One server's part in deciding about requests that stay open.

Source: docs/internals/rules.md, L13.
"""

import asyncio
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest

from replica_manager.core.cell.effects import RequestHeld, RequestKilled, RequestResolved
from replica_manager.core.cell.entries import CellEntry, SkipConsent, decode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.faults.resolution import Resolver, held_data
from replica_manager.core.manager import ManagerCore
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.vote_count import vote_digest
from replica_manager.core.voting.voter import Voter
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.modes import mode_of
from replica_manager.protocol.reasons import NOT_OPEN
from replica_manager.protocol.roles import Role
from replica_manager.server.control.commands import OperatorCommands

ACTIVE, PASSIVE, PEER = DomainId("s0.g1"), DomainId("s0.g2"), DomainId("s1.g1")
FEED = FeedSettings(10, 10_000, 1000, 5_000, False)
RIGHT = b"r" * 32


class Bench:
    """One server with two delivered requests. Its active domain was sent the first one."""

    def __init__(self) -> None:
        self.cell = CellState(1, 100)
        self.cell.sequence = 7
        self.requests = RequestLog()
        for sequence in (1, 2):
            record = RequestRecord(sequence, ClientId(bytes(24)), 1, 1, bytes(32), b"p")
            self.requests.append(sequence, record)
        self.feeds = {
            domain: Feed(domain, role, FEED, 10) for domain, role in ((ACTIVE, Role.ACTIVE), (PASSIVE, Role.PASSIVE))
        }
        self.feeds[ACTIVE].on_linked(2, 2)
        self.feeds[PASSIVE].on_linked(1, 2)
        self.voter = Voter(
            self.cell,
            self.requests,
            UpdateBuffer(),
            lambda _: None,
            lambda _: None,
            lambda _domain, _lag_ms: None,
            lambda _record: None,
            None,
        )
        self.resolver = Resolver(0, self.cell, self.requests, self.feeds, self.voter)
        self.output = CoreOutput()

    def record(self, sequence: int = 1) -> RequestRecord:
        found = self.requests.get(sequence)
        assert found is not None
        return found

    def ordered(self) -> list[CellEntry]:
        return [decode_entry(proposal) for proposal in self.output.proposals]

    def resolve(self, action: str, objection: str = "", sequence: int = 1) -> None:
        self.resolver.on_resolved(RequestResolved(sequence, action, 5, objection), self.output)


def test_a_request_at_which_a_domain_stopped_is_marked_as_deadly() -> None:
    bench = Bench()
    bench.resolver.on_killed(RequestKilled(1, 1, 0))
    bench.resolver.on_killed(RequestKilled(9, 9, 0))
    assert (bench.record(1).deadly_at, bench.record(2).deadly_at) == (7, 0)


def test_later_requests_that_the_crashed_domain_had_received_are_marked_too() -> None:
    """Unsent answers are lost, so any of them may be the cause. A second crash does not release a replacement."""
    bench = Bench()
    bench.resolver.on_killed(RequestKilled(1, 2, 0))
    assert (bench.record(1).deadly_at, bench.record(2).deadly_at) == (7, 7)
    bench.cell.sequence = 8
    bench.resolver.on_killed(RequestKilled(2, 2, 0))
    assert (bench.record(1).deadly_at, bench.record(2).deadly_at) == (7, 7)


def test_a_request_is_held_if_it_is_open_here() -> None:
    bench = Bench()
    bench.record(2).stable_digest = RIGHT
    for sequence in (1, 2, 9):
        bench.resolver.on_held(RequestHeld(sequence, sequence, 0), bench.output)
    assert (bench.record(1).is_held, bench.record(2).is_held) == (True, False)
    assert [event.data["sequence"] for event in bench.output.events] == [1, 2, 9]


@pytest.mark.parametrize(("sequence", "is_stable", "is_open"), [(1, False, True), (1, True, False), (9, False, False)])
def test_a_server_consents_to_skip_an_open_request_and_freezes_its_vote(
    sequence: int, is_stable: bool, is_open: bool
) -> None:
    bench = Bench()
    bench.record().stable_digest = RIGHT if is_stable else None
    bench.resolver.on_consent_wanted(sequence, 5, bench.output)
    (consent,) = bench.ordered()
    assert isinstance(consent, SkipConsent)
    assert (consent.sequence, consent.is_open) == (sequence, is_open)
    assert bench.record().is_frozen is (is_open and sequence == 1)


@pytest.mark.parametrize(
    ("cursors", "is_gone", "has_fresh"),
    [((2, 1), False, True), ((2, 2), False, False), ((2, 1), True, False), ((1, 2), False, True)],
)
def test_a_domain_that_was_not_sent_the_number_has_nothing_of_it(
    cursors: tuple[int, int], is_gone: bool, has_fresh: bool
) -> None:
    bench = Bench()
    bench.feeds[ACTIVE].cursor, bench.feeds[PASSIVE].cursor = cursors
    if is_gone:
        bench.feeds[PASSIVE].on_gone()
    bench.resolver.on_consent_wanted(1, 5, bench.output)
    (consent,) = bench.ordered()
    assert (consent.is_open, consent.has_fresh_domain) == (True, has_fresh)


def test_a_consent_names_its_token_and_the_domains_that_executed() -> None:
    """All servers then agree on whose votes no longer count."""
    bench = Bench()
    bench.resolver.on_consent_wanted(1, 5, bench.output)
    assert bench.ordered() == [SkipConsent(1, 5, True, [ACTIVE], True)]
    bench.resolve("skip")
    assert bench.ordered()[1:] == [], "the cell itself gives them up"


def test_nothing_behind_a_number_becomes_stable_while_servers_are_asked_to_skip_it() -> None:
    """It may show what the number did."""
    bench = Bench()
    bench.resolver.on_consent_wanted(1, 5, bench.output)
    for domain in (ACTIVE, PEER):
        bench.voter.record_vote(domain, 2, RIGHT)
    bench.voter.record_notice(2, RIGHT)
    bench.voter.recount()
    assert bench.record(2).stable_digest is None
    bench.resolve("skip", "it is stable on server 1")
    assert bench.record(2).stable_digest == RIGHT


def test_a_skip_ends_the_request() -> None:
    bench = Bench()
    bench.record().is_frozen = bench.record().is_held = True
    bench.resolve("skip")
    record = bench.record()
    assert (record.is_skipped, record.is_frozen, record.stable_digest) == (True, False, vote_digest(b"", b""))
    assert bench.ordered() == [], "the cell itself retires the domains that executed it"
    assert [one.sequence for one in bench.output.resolved] == [1]
    assert [event.kind for event in bench.output.events] == ["request_resolved"]


@pytest.mark.parametrize("why", ["gone", "empty"])
def test_a_stopped_or_empty_domain_is_not_retired_for_a_skip(why: str) -> None:
    bench = Bench()
    if why == "gone":
        bench.feeds[ACTIVE].power = Power.GONE
    else:
        bench.feeds[ACTIVE].is_filled = False
    bench.resolve("skip")
    assert bench.ordered() == []


def test_a_request_that_became_stable_meanwhile_is_not_skipped() -> None:
    bench = Bench()
    bench.record().stable_digest = RIGHT
    bench.resolve("skip")
    assert (bench.record().is_skipped, bench.record().stable_digest, bench.ordered()) == (False, RIGHT, [])


def test_a_retry_releases_a_held_request() -> None:
    bench = Bench()
    bench.record().is_held, bench.record().deadly_at = True, 5
    bench.record().scouts, bench.record().scouted_ms = frozenset({ACTIVE}), 100
    bench.resolve("retry")
    assert (bench.record().is_held, bench.record().deadly_at, bench.record().is_skipped) == (False, 0, False)
    assert (bench.record().scouts, bench.record().scouted_ms) == (frozenset(), None), "nobody goes ahead next time"
    assert bench.ordered() == []


def test_a_refused_skip_resumes_the_vote() -> None:
    """The votes that arrived meanwhile are counted now."""
    bench = Bench()
    bench.record().is_frozen = True
    for domain in (ACTIVE, PEER):
        bench.voter.record_vote(domain, 1, RIGHT)
    assert bench.record().stable_digest is None
    bench.resolve("skip", "it is stable on server 1")
    assert (bench.record().is_skipped, bench.record().stable_digest) == (False, RIGHT)


def test_the_resolution_of_a_dropped_request_is_only_reported() -> None:
    bench = Bench()
    bench.resolve("skip", sequence=9)
    assert [one.sequence for one in bench.output.resolved] == [9]
    assert bench.ordered() == []


def test_a_crash_marks_no_request_beyond_those_that_the_domain_had_received() -> None:
    bench = Bench()
    bench.resolver.on_killed(RequestKilled(1, 0, 1))
    assert (bench.record(1).dead_on, bench.record(1).crashes_tolerated, bench.record(2).dead_on) == (
        frozenset({1}),
        1,
        frozenset(),
    )
    bench.resolver.on_held(RequestHeld(1, 1, 0), bench.output)
    assert bench.record(1).dead_on == {0, 1}


def test_a_crash_marks_no_request_that_a_domain_survived_before_a_restart() -> None:
    bench = Bench()
    bench.requests.survived_through = 1
    bench.resolver.on_killed(RequestKilled(1, 2, 0))
    assert (bench.record(1).deadly_at, bench.record(2).deadly_at) == (0, 7)


def test_a_crash_marks_nothing_in_a_mode_without_voting() -> None:
    bench = Bench()
    bench.cell.mode = mode_of("crash", 1)
    bench.resolver.on_killed(RequestKilled(1, 2, 0))
    assert bench.record(1).deadly_at == 0


@pytest.mark.parametrize(
    ("marked", "voted", "through"),
    [((1, 2), (), 2), ((1,), (), 1), ((2,), (), 1), ((1, 2), (2,), 1), ((1, 2), (1,), 1)],
)
def test_the_possible_causes_end_before_a_request_that_is_unmarked_or_has_a_vote(
    marked: tuple[int, ...], voted: tuple[int, ...], through: int
) -> None:
    bench = Bench()
    for sequence in marked:
        bench.record(sequence).deadly_at = 7
    for sequence in voted:
        bench.record(sequence).votes[PEER] = RIGHT
    assert held_data(bench.requests, 1) == {"sequence": 1, "through": through}


def set_fields(record: RequestRecord, fields: dict[str, object]) -> None:
    for name, value in fields.items():
        setattr(record, name, value)


STABLE: dict[str, object] = {"stable_digest": RIGHT}
SETTLED_AND_HELD: dict[str, object] = {"is_settled": True, "is_held": True}


@pytest.mark.parametrize(
    ("first", "second", "to_skip", "to_retry"),
    [
        ({}, {}, "", ""),
        ({"is_held": True}, {}, "", ""),
        (STABLE, {}, NOT_OPEN, NOT_OPEN),
        ({"is_settled": True}, {}, NOT_OPEN, NOT_OPEN),
        (SETTLED_AND_HELD, {}, "a domain executed it before the cell restarted", ""),
        ({}, STABLE, "the reply to a later request may reflect it", ""),
        ({}, {**STABLE, "is_skipped": True}, "", ""),
    ],
)
def test_an_operator_learns_why_a_command_would_have_no_effect(
    first: dict[str, object], second: dict[str, object], to_skip: str, to_retry: str
) -> None:
    bench = Bench()
    set_fields(bench.record(1), first)
    set_fields(bench.record(2), second)
    for action, cause in (("skip", to_skip), ("retry", to_retry)):
        assert bench.resolver.objection_to(1, action).partition(", so ")[0] == cause


def test_a_command_is_not_open_and_the_cell_decides_about_positions_outside_the_log() -> None:
    bench = Bench()
    bench.requests.append(3, "Progress")
    assert [bench.resolver.objection_to(sequence, "skip") for sequence in (0, 3, 4)] == ["", NOT_OPEN, ""]


def consents(bench: Bench, sequence: int = 1, *, is_automatic: bool = False) -> bool:
    bench.resolver.on_consent_wanted(sequence, 5, bench.output, is_automatic=is_automatic)
    consent = bench.ordered()[-1]
    assert isinstance(consent, SkipConsent)
    return consent.is_open


@pytest.mark.parametrize("is_automatic", [False, True])
def test_no_server_consents_to_a_skip_once_a_later_request_is_stable(is_automatic: bool) -> None:
    bench = Bench()
    bench.record(2).stable_digest = RIGHT
    assert not consents(bench, is_automatic=is_automatic)
    assert not bench.record().is_frozen


def test_a_request_that_a_former_process_may_have_answered_is_skipped_only_by_an_operator() -> None:
    bench = Bench()
    bench.cell.revival.doubtful_through = 1
    assert (consents(bench, 1, is_automatic=True), consents(bench, 2, is_automatic=True)) == (False, True)
    bench.resolver.on_consent_wanted(1, 5, bench.output)
    assert bench.record().is_frozen


@pytest.mark.parametrize("version", [1, 3])
def test_only_a_request_from_before_a_departure_is_in_doubt(version: int) -> None:
    bench = Bench()
    bench.cell.version = version
    assert not bench.resolver.is_in_doubt(7)
    bench.resolver.on_server_left()
    bench.cell.revival.doubtful_through = 7 * (version == 3)
    assert [bench.resolver.is_in_doubt(sequence) for sequence in (7, 8)] == [True, False]


@pytest.mark.parametrize(
    ("sequence", "action", "accepts_loss", "is_ordered"),
    [(1, "skip", False, False), (1, "skip", True, True), (1, "retry", False, True), (2, "skip", False, True)],
)
def test_the_command_skips_a_request_in_doubt_only_if_the_loss_is_accepted(
    sequence: int, action: str, accepts_loss: bool, is_ordered: bool
) -> None:
    bench, ordered = Bench(), []
    bench.cell.restarted_at = 1

    async def order(*words: object) -> None:
        ordered.append(words)

    core = SimpleNamespace(skip_may_lose_write=partial(ManagerCore.skip_may_lose_write, SimpleNamespace(parts=bench)))
    commands = OperatorCommands(SimpleNamespace(core=core, resolve=order), print)
    commands._require_serving = lambda: None
    with nullcontext() if is_ordered else pytest.raises(RequestRefused, match="its client may have a reply"):
        asyncio.run(commands.resolve(sequence, action, accepts_loss))
    assert ordered == [(sequence, action)] * is_ordered


def test_a_request_that_a_restart_has_settled_is_not_skipped_automatically() -> None:
    bench = Bench()
    bench.record().is_settled = True
    assert not consents(bench, is_automatic=True)


@pytest.mark.parametrize("event", ["departure", "restart"])
def test_a_request_from_before_a_departure_or_restart_is_skipped_only_if_it_is_held(event: str) -> None:
    bench = Bench()
    bench.cell.sequence = 1
    if event == "departure":
        bench.resolver.on_server_left()
    else:
        bench.cell.restarted_at = 1
    assert (consents(bench, 1), consents(bench, 2)) == (False, True)
    bench.record().is_held = True
    assert consents(bench, 1)


def test_a_request_from_before_a_restart_is_skipped_if_its_votes_cannot_agree() -> None:
    bench = Bench()
    bench.cell.restarted_at = 1
    for domain in bench.cell.domains:
        bench.voter.record_vote(domain, 1, vote_digest(domain.encode(), b""))
    assert consents(bench)


def test_a_consent_names_the_local_domains_that_voted_and_have_stopped_since() -> None:
    bench = Bench()
    bench.record().votes = {ACTIVE: RIGHT, PEER: b"w" * 32}
    del bench.feeds[ACTIVE]
    for sequence in (1, 9):
        bench.resolver.on_consent_wanted(sequence, 5, bench.output)
    assert bench.ordered() == [SkipConsent(1, 5, True, [ACTIVE], True), SkipConsent(9, 5, False, [], True)]


@pytest.mark.parametrize(
    ("durable_all", "survived_through", "first", "found"),
    [
        (0, 2, SETTLED_AND_HELD, 1),
        (0, 2, {"is_held": True}, 2),
        (0, 2, {"is_settled": True}, 2),
        (1, 2, SETTLED_AND_HELD, 2),
        (0, 1, {}, None),
    ],
)
def test_a_restart_is_blocked_by_the_first_held_request_that_domains_must_replay(
    durable_all: int, survived_through: int, first: dict[str, object], found: int | None
) -> None:
    bench = Bench()
    bench.cell.durable_all, bench.requests.survived_through = durable_all, survived_through
    set_fields(bench.record(1), first)
    set_fields(bench.record(2), SETTLED_AND_HELD)
    assert bench.resolver.held_by_restart() is (found and bench.record(found))


@pytest.mark.parametrize("is_skipped", [False, True])
def test_a_learner_that_has_the_result_of_a_skipped_request_rejoins(is_skipped: bool) -> None:
    """Its fresh domains may have applied the update. A second skip of the same request changes nothing."""
    bench = Bench()
    bench.record().stable_digest, bench.record().is_skipped = RIGHT, is_skipped
    bench.resolve("skip")
    assert (bench.output.must_rejoin, bench.ordered()) == (not is_skipped, [])


@pytest.mark.parametrize(("set_aside", "digest"), [((), RIGHT), ((ACTIVE,), None)])
def test_after_a_skip_later_votes_count_unless_their_domain_executed_the_request(
    set_aside: tuple[DomainId, ...], digest: bytes | None
) -> None:
    bench = Bench()
    assert consents(bench)
    for domain in (ACTIVE, PEER):
        bench.voter.record_vote(domain, 2, RIGHT)
    bench.resolver.on_resolved(RequestResolved(1, "skip", 5, "", set_aside), bench.output)
    assert bench.record(2).stable_digest == digest
