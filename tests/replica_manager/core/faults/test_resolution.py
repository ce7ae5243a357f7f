"""One server's part in deciding about requests that stay open.

Source: docs/protocol.md, L13.
"""

import pytest

from replica_manager.core.cell.effects import RequestHeld, RequestKilled, RequestResolved
from replica_manager.core.cell.entries import CellEntry, Consent, SkipConsent, Stopped, decode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.faults.resolution import Resolver
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.vote_count import vote_digest
from replica_manager.core.voting.voter import Voter
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.roles import Role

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
    assert isinstance(consent, Consent)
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
    assert bench.ordered() == [Consent(1, True, has_fresh)]


def test_from_version_2_a_consent_names_its_token_and_the_domains_that_executed() -> None:
    """All servers then agree on whose votes no longer count."""
    bench = Bench()
    bench.cell.version = 2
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


def test_a_skip_ends_the_request_and_retires_the_domains_that_executed_it() -> None:
    """Their state may reflect it."""
    bench = Bench()
    bench.record().is_frozen = bench.record().is_held = True
    bench.resolve("skip")
    record = bench.record()
    assert (record.is_skipped, record.is_frozen, record.stable_digest) == (True, False, vote_digest(b"", b""))
    assert bench.ordered() == [Stopped(ACTIVE, "it was handed request 1, which was skipped", 7)]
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
