"""Rule X4 on one server: how it compares the digest of its results with those that its peers report."""

import pytest

from agreement.pbft.messages import Checkpoint
from replica_manager.byzantine import execution
from replica_manager.byzantine.execution import Outcomes
from replica_manager.byzantine.feed import Feed
from tests.replica_manager.byzantine.lockstep import SETTINGS
from tests.replica_manager.byzantine.one_server import OneServer

OWN, UNKNOWN, LOW, HIGH, HIGHER = None, b"", bytes(32), b"\xff" * 31 + b"\0", b"\xff" * 32


class Comparing(OneServer):
    """Server 0 with its `Outcomes`."""

    def __init__(self, **options):
        super().__init__(0, **options)
        self.outcomes, self.feed = Outcomes(self.context), Feed(self.context, "s0.g1", is_filled=True)
        self.digests = {}

    def interval(self, digests=(b"a", b"b", b"c", b"d")):
        """Add the slots up to the next checkpoint, and return its outcome digest."""
        *earlier, last = [self.outcomes.add(self.decide(), digest) for digest in digests]
        assert not any(earlier)
        self.digests[self.journal.end.slot] = last
        return last

    def hear(self, *claims, slot=4):
        """Take the claims of servers 1, 2, and so on."""
        for sender, claim in enumerate(claims, 1):
            outcome = self.digests[slot] if claim is OWN else claim
            self.outcomes.on_checkpoint(sender, Checkpoint(0, 0, slot, bytes(32), b"", outcome))

    def judge(self):
        self.outcomes.on_heartbeat(self.feed)
        return [event.kind.removeprefix("results_") for event in self.take("events")]


def test_the_outcome_digest_covers_exactly_the_slots_since_the_previous_checkpoint():
    server = Comparing()
    assert server.interval() == server.interval() != server.interval((b"x", b"b", b"c", b"d"))


def test_one_unknown_result_leaves_only_its_own_interval_without_a_digest():
    server = Comparing()
    assert server.interval((b"a", b"", b"c", b"d")) == b""
    assert server.interval() == Comparing().interval()
    server.hear(HIGH, HIGH, HIGH)
    assert server.judge() == []


def test_a_new_domain_is_not_judged_by_the_results_of_the_old_one():
    server = Comparing()
    server.interval()
    server.outcomes.forget()
    server.hear(HIGH, HIGH, HIGH)
    assert (server.judge(), server.interval()) == ([], b"")


def test_a_server_that_continues_at_a_checkpoint_has_a_digest_at_the_next_one():
    server = Comparing()
    server.outcomes.forget()
    server.outcomes.restart()
    assert server.interval() == Comparing().interval()


@pytest.mark.parametrize(
    ("claims", "verdict"),
    [
        ((OWN, OWN, HIGH), []),
        ((LOW, LOW, LOW), ["contradicted"]),
        ((LOW, LOW, UNKNOWN), ["contradicted"]),
        ((HIGH, HIGH, OWN), ["contradicted"]),
        ((LOW, LOW, OWN), []),
        ((LOW, HIGH, OWN), []),
        ((LOW, HIGH, HIGHER), ["diverged"]),
        ((LOW, HIGH, UNKNOWN), ["diverged"]),
        ((HIGH, UNKNOWN, UNKNOWN), []),
        ((LOW, HIGH), []),
    ],
)
def test_only_a_group_of_f_plus_one_that_outranks_its_own_makes_a_server_suspect_its_domain(claims, verdict):
    server = Comparing()
    server.interval()
    server.hear(*claims)
    assert server.judge() + server.judge() == verdict
    assert server.outcomes.contradictions == bool(server.feed.suspicion) == (verdict == ["contradicted"])


def test_a_contradiction_waits_one_election_timeout_for_the_remaining_peer_and_names_its_servers():
    server = Comparing(weights=[1] * 5)
    server.context.now_ms = 1000
    server.interval()
    server.hear(HIGH, LOW, HIGH)
    server.context.now_ms += SETTINGS.agreement.election_ms - 1
    assert server.judge() == []
    server.context.now_ms += 1
    server.outcomes.on_heartbeat(server.feed)
    assert server.take("events") == [("results_contradicted", {"domain": "s0.g1", "slot": 4, "servers": [1, 3]})]


def test_a_silent_peer_delays_the_report_of_a_divergence_and_its_late_digest_still_counts():
    server = Comparing()
    server.interval()
    server.hear(LOW, HIGH)
    server.context.now_ms += SETTINGS.agreement.election_ms - 1
    assert server.judge() == []
    server.context.now_ms += 1
    assert server.judge() + server.judge() == ["diverged"]
    server.hear(LOW, HIGH, HIGH)
    assert server.judge() == ["contradicted"]


@pytest.mark.parametrize(("claims", "verdict"), [((OWN, LOW, HIGH), []), ((OWN, LOW, HIGH, HIGHER), ["diverged"])])
def test_liars_and_silent_peers_cannot_fake_a_divergence(claims, verdict):
    """With `f = 2`, two of four digests may be lies, and the other two are too few to be a group."""
    server = Comparing(weights=[1] * 7, f=2)
    server.interval()
    server.hear(*claims)
    server.context.now_ms += SETTINGS.agreement.election_ms
    assert server.judge() == verdict


@pytest.mark.parametrize(("count", "agreeing", "is_final"), [(4, 1, False), (4, 2, True), (5, 1, False), (5, 2, True)])
def test_a_comparison_is_final_once_a_majority_agrees_with_the_server(count, agreeing, is_final):
    server = Comparing(weights=[1] * count)
    server.interval()
    server.hear(*[OWN] * agreeing)
    server.judge()
    server.hear(*[HIGH] * (count - 1))
    assert server.judge() == ([] if is_final else ["contradicted"])


def test_a_server_that_is_ahead_keeps_only_its_newest_digests(monkeypatch):
    monkeypatch.setattr(execution, "KEPT_MAX", 2)
    server, verdicts = Comparing(), []
    for _ in range(3):
        server.interval()
    for slot in (4, 8, 12):
        server.hear(HIGH, HIGH, HIGH, slot=slot)
        verdicts.append(server.judge())
    assert verdicts == [[], ["contradicted"], ["contradicted"]]


def test_a_server_that_is_behind_keeps_only_the_newest_claims_of_each_peer(monkeypatch):
    monkeypatch.setattr(execution, "KEPT_MAX", 2)
    server, verdicts = Comparing(), []
    for slot in (4, 8, 12):
        server.hear(HIGH, HIGH, HIGH, slot=slot)
    for _ in range(3):
        server.interval()
        verdicts.append(server.judge())
    assert verdicts == [[], ["contradicted"], ["contradicted"]]
