"""What is sent again to a peer whose link was broken."""

import pytest

from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting import catch_up
from replica_manager.core.voting.catch_up import CatchUp
from replica_manager.core.voting.vote_count import vote_digest
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.peer_messages import StableNotice, Votes
from replica_manager.protocol.roles import Role

TIMEOUT_MS, NOW_MS = 100, 5_000
OWN, STRANGER = DomainId("s0.g1"), DomainId("s1.g1")
FEEDS = {OWN: Feed(OWN, Role.ACTIVE, FeedSettings(10, 10_000, 1000, 5_000, False), 10)}


def log_of(count: int) -> RequestLog:
    """Numbers that are stable, except for the last one; for all of which the own domain has voted."""
    requests = RequestLog()
    for sequence in range(1, count + 1):
        record = RequestRecord(sequence, ClientId(bytes(24)), 1, 0, bytes(32), b"request")
        record.stable_digest = vote_digest(b"", b"") if sequence < count else None
        record.votes = {OWN: b"v" * 32, STRANGER: b"w" * 32}
        requests.append(sequence, record)
    return requests


def helped(peers: CatchUp, now_ms: int, requests: RequestLog) -> list[tuple[int, list[int]]]:
    """Run one tick, and return which peer is sent votes on which requests."""
    output = CoreOutput()
    peers.on_timer(now_ms, requests, UpdateBuffer(), FEEDS, output)
    return [(server, message.sequences) for server, message in output.sends if isinstance(message, Votes)]


def test_a_peer_that_stands_still_below_what_is_known_is_helped_after_a_while_and_again() -> None:
    """L12: without it one lost vote costs a stall for ever."""
    peers, requests = CatchUp(TIMEOUT_MS), log_of(4)
    peers.on_position(1, 0, NOW_MS)
    assert helped(peers, NOW_MS + TIMEOUT_MS - 1, requests) == []
    assert helped(peers, NOW_MS + TIMEOUT_MS, requests) == [(1, [1, 2, 3, 4])]
    assert helped(peers, NOW_MS + 2 * TIMEOUT_MS - 1, requests) == []
    assert helped(peers, NOW_MS + 2 * TIMEOUT_MS, requests) == [(1, [1, 2, 3, 4])]


def test_a_peer_that_advances_is_not_helped_and_one_that_says_less_has_not() -> None:
    peers, requests = CatchUp(TIMEOUT_MS), log_of(4)
    peers.on_position(1, 1, NOW_MS)
    peers.on_position(1, 2, NOW_MS + 50)
    peers.on_position(1, 2, NOW_MS + 90)
    peers.on_position(1, 1, NOW_MS + 90)
    assert peers.stable_of(1) == 2
    assert helped(peers, NOW_MS + 149, requests) == []
    assert helped(peers, NOW_MS + 150, requests) == [(1, [3, 4])]


def test_a_peer_that_has_everything_is_not_late_with_what_comes_next() -> None:
    peers, requests = CatchUp(TIMEOUT_MS), log_of(4)
    peers.on_position(1, 4, NOW_MS)
    assert helped(peers, NOW_MS + 50, requests) == []
    more = log_of(5)
    assert helped(peers, NOW_MS + TIMEOUT_MS + 49, more) == []
    assert helped(peers, NOW_MS + TIMEOUT_MS + 50, more) == [(1, [5])]


def test_only_what_is_above_its_prefix_is_sent_and_what_is_stable_in_one_message() -> None:
    output = CoreOutput()
    peers = CatchUp(TIMEOUT_MS)
    peers.on_position(1, 2, NOW_MS)
    peers.resend(1, log_of(5), FEEDS, output)
    digest = vote_digest(b"", b"")
    assert output.sends == [(1, StableNotice([3, 4], 2 * digest)), (1, Votes(OWN, [3, 4, 5], 3 * b"v" * 32))]


def test_one_resending_covers_only_so_many_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next tick covers more."""
    monkeypatch.setattr(catch_up, "RESENT_MAX", 2)
    peers = CatchUp(TIMEOUT_MS)
    peers.on_position(1, 1, NOW_MS)
    assert helped(peers, NOW_MS + TIMEOUT_MS, log_of(5)) == [(1, [2, 3])]


def test_a_former_member_is_forgotten() -> None:
    peers, requests = CatchUp(TIMEOUT_MS), log_of(3)
    for server in (1, 2, 7):
        peers.on_position(server, 1, NOW_MS)
    peers.forget_peers_except([0, 1, 2])
    peers.forget(2)
    peers.forget(9)
    assert [peers.stable_of(server) for server in (1, 2, 7)] == [1, 0, 0]
    assert [server for server, _ in helped(peers, NOW_MS + TIMEOUT_MS, requests)] == [1]


def test_no_peer_is_helped_in_a_mode_without_voting() -> None:
    peers = CatchUp(TIMEOUT_MS, is_helping=False)
    peers.on_position(1, 0, NOW_MS)
    assert helped(peers, NOW_MS + 5 * TIMEOUT_MS, log_of(3)) == []


def told_again(*, is_skipped: bool) -> list[int]:
    """Return the numbers that a peer is told as stable, of one that was decided with no reply and no update."""
    requests, output = RequestLog(), CoreOutput()
    record = RequestRecord(1, ClientId(bytes(24)), 1, 0, bytes(32), b"request")
    record.stable_digest = vote_digest(b"", b"")
    record.is_skipped = is_skipped
    requests.append(1, record)
    CatchUp(100).resend(1, requests, {}, output)
    notices = [message for _, message in output.sends if isinstance(message, StableNotice)]
    return [sequence for notice in notices for sequence in notice.sequences]


def test_stable_results_are_sent_again() -> None:
    assert told_again(is_skipped=False) == [1]


def test_a_skip_is_not_sent_as_a_result() -> None:
    """A peer that has not delivered the decision would answer its client with the empty reply."""
    assert told_again(is_skipped=True) == []
