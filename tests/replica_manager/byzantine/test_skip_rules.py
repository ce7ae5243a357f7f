"""Rule B1 on one server: when it claims to be stuck, promises, skips and retries."""

import pytest

from agreement.storage import Put
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.messages import Stuck
from replica_manager.byzantine.skipping import CLAIMS_MAX, Skipping
from tests.agreement.pbft.fake_signer import key_of
from tests.replica_manager.byzantine.workbench import ELECTION_MS, EXECUTION_LIMIT_MS, Workbench, hello

PEERS = (0, 2, 3)
DOUBT, CLAIM = Stuck(2), Stuck(2, is_unanswered=True)
PROMISE, SKIP = Stuck(2, is_skipped=True, is_unanswered=True), Stuck(2, is_skipped=True)
FIRST_PAUSE_MS = 4 * ELECTION_MS


class Server(Workbench):
    def start(self):
        super().start()
        self.feed, self.skipping = (
            Feed(self.context, "s1.g1", is_filled=True),
            Skipping(self.context, self.storage.scan),
        )

    def die_at(self, sequence, times=2):
        """Let the domain stop at an operation, and boot again."""
        self.feed.on_linked(hello(sequence))
        for _ in range(times):
            self.feed.pump(sequence, is_lazy=False)
            self.feed.on_gone()
            self.feed.on_linked(hello(sequence))

    def hear(self, *messages):
        """Receive one message from each peer in turn. None is silence."""
        for peer, message in zip(PEERS, messages, strict=False):
            if message is not None:
                self.skipping.on_stuck(peer, message)

    def beat(self, after_ms=0, executed=1):
        """Return what a heartbeat tells all peers, including what waits for the disk."""
        self.wait(after_ms)
        self.take("sends")
        self.skipping.on_heartbeat(self.feed, executed)
        self.persist()
        sends = self.take("sends")
        told = [message for peer, message in sends if peer == PEERS[0]]
        assert sends == [(peer, message) for message in told for peer in self.agreement.peers]
        return told

    def promise(self):
        self.hear(CLAIM, CLAIM, CLAIM)
        assert self.beat() == [CLAIM, PROMISE]

    def check_retries_after(self, pause_ms, *messages):
        self.wait(pause_ms - 1)
        self.hear(*messages)
        self.beat()
        assert self.feed.is_held
        self.beat(1)
        assert (self.feed.is_held, self.skipping.held_ms) == (False, None)


def stuck_server(sequence=2, **options):
    server = Server(**options)
    server.fill(sequence)
    server.die_at(sequence)
    return server


@pytest.fixture
def server():
    """Its domain has stopped twice at operation 2, which is in slot 2."""
    return stuck_server()


# -- claims ------------------------------------------------------------------------------------------------------


def test_a_held_operation_is_reported_once_and_claimed_at_every_heartbeat(server):
    began_ms = server.now_ms
    assert [server.beat(), server.beat(50)] == [[CLAIM], [CLAIM]]
    assert server.seen("request_held") == [{"sequence": 2, "domains": ["s1.g1"]}]
    assert server.skipping.held_ms == began_ms


def test_the_first_operation_of_a_cell_is_claimed_like_any_other():
    assert stuck_server(1).beat(executed=0) == [Stuck(1, is_unanswered=True)]


def test_one_stop_is_no_reason_for_a_claim():
    server = Server()
    server.fill(2)
    server.die_at(2, times=1)
    assert (server.beat(), server.skipping.held_ms) == ([], None)


@pytest.mark.parametrize(
    "cause",
    [
        pytest.param(lambda server: (server.start(), server.die_at(2)), id="it has restarted"),
        pytest.param(lambda server: server.signer.bar(key_of(1)), id="its log may be incomplete"),
        pytest.param(lambda server: server.feed.on_linked(hello(3)), id="the domain has the effect"),
        pytest.param(lambda server: setattr(server.agreement, "stable_slot", 2), id="the slot is stable"),
    ],
)
def test_a_server_that_may_have_had_a_result_says_so_and_never_promises(server, cause):
    cause(server)
    server.hear(CLAIM, CLAIM, CLAIM)
    assert server.beat() == [DOUBT]


def test_a_server_that_has_had_a_result_never_promises(server):
    server.hear(CLAIM, CLAIM, CLAIM)
    assert server.beat(executed=2) == [DOUBT]


def test_a_server_that_is_no_member_never_promises():
    server = stuck_server(own=4)
    for peer in range(4):
        server.skipping.on_stuck(peer, CLAIM)
    assert server.beat() == [DOUBT]


def test_an_operation_whose_update_is_known_is_neither_claimed_nor_skipped(server):
    server.journal[2].updates = ()
    server.hear(SKIP, SKIP, SKIP)
    assert (server.beat(), server.journal.skipped) == ([], set())


def test_an_operation_that_the_log_has_passed_is_no_longer_claimed():
    server = stuck_server(4)
    assert server.beat()
    server.cut(4)
    assert (server.beat(), server.skipping.held_ms) == ([], None)


@pytest.mark.parametrize(
    ("heard", "told"),
    [
        ((DOUBT,), []),
        ((DOUBT, CLAIM), [CLAIM]),
        ((DOUBT, SKIP), [CLAIM]),
        ((SKIP, SKIP), []),
        ((DOUBT, Stuck(3)), []),
        ((CLAIM, CLAIM, CLAIM), [CLAIM, PROMISE]),
    ],
)
def test_a_server_that_lacks_the_operation_joins_two_others_if_one_is_still_stuck(heard, told):
    server = Server()
    server.fill(1)
    server.feed.on_linked(hello())
    server.hear(*heard)
    assert server.beat() == told


@pytest.mark.parametrize(
    ("has_domain", "executed", "told"), [(True, 1, []), (False, 2, []), (False, 1, [DOUBT])], ids=str
)
def test_a_server_that_has_the_operation_joins_only_without_a_domain_and_a_result(has_domain, executed, told):
    server = Server()
    server.fill(2)
    if has_domain:
        server.feed.on_linked(hello())
    server.hear(CLAIM, CLAIM)
    assert server.beat(executed=executed) == told


@pytest.mark.parametrize(("is_restarted", "told"), [(False, [CLAIM]), (True, [DOUBT])])
def test_a_server_that_never_had_a_domain_is_certain_until_it_restarts(is_restarted, told):
    server = Server()
    server.fill(2)
    if is_restarted:
        server.start()
    server.feed = Feed(server.context, "s1.g0", is_filled=True)
    server.hear(CLAIM, CLAIM)
    assert server.beat() == told


# -- promises ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("third", "promises"),
    [(CLAIM, True), (PROMISE, True), (SKIP, True), (DOUBT, False), (None, False), (Stuck(3, False, True), False)],
)
def test_a_promise_needs_the_word_of_every_peer_that_it_has_no_result(server, third, promises):
    server.hear(CLAIM, CLAIM, third)
    assert (PROMISE in server.beat()) == promises == (2 in server.journal.barred)


def test_no_promise_is_made_if_only_the_operator_may_skip():
    server = stuck_server(skips_automatically=False)
    server.hear(CLAIM, CLAIM, CLAIM)
    assert server.beat() == [CLAIM]


@pytest.mark.parametrize(("age_ms", "counts"), [(ELECTION_MS, True), (ELECTION_MS + 1, False)])
def test_a_claim_counts_for_one_election_timeout(server, age_ms, counts):
    server.hear(CLAIM, CLAIM, CLAIM)
    assert (PROMISE in server.beat(age_ms)) == counts


@pytest.mark.parametrize(("later_count", "counts"), [(CLAIMS_MAX - 1, True), (CLAIMS_MAX, False)])
def test_only_the_most_recently_repeated_messages_of_a_peer_are_kept(server, later_count, counts):
    server.hear(CLAIM, CLAIM, CLAIM)
    for message in (Stuck(99), CLAIM, *(Stuck(100 + one) for one in range(later_count))):
        server.hear(message)
    assert (PROMISE in server.beat()) == counts


def test_a_promise_binds_at_once_but_is_neither_told_nor_counted_before_it_is_durable(server):
    server.hear(PROMISE, PROMISE, PROMISE)
    for _ in range(2):
        server.skipping.on_heartbeat(server.feed, 1)
    server.hear(CLAIM)
    assert server.journal.barred == {2}
    assert {message for _, message in server.take("sends")} == {CLAIM}
    assert server.persist() == [Put(b"core/p" + (2).to_bytes(8), b"")]
    assert not server.journal.skipped


def test_a_promise_is_repeated_to_a_stuck_peer_even_after_a_restart(server):
    server.promise()
    server.start()
    server.hear(DOUBT, PROMISE, Stuck(3))
    assert server.take("sends") == [(0, PROMISE)]
    server.die_at(2)
    assert server.beat() == [CLAIM]


# -- skips -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("has_promised", "heard", "skips"),
    [
        (True, (PROMISE, PROMISE, PROMISE), True),
        (True, (PROMISE, PROMISE, SKIP), True),
        (True, (PROMISE, PROMISE, CLAIM), False),
        (False, (PROMISE, PROMISE, PROMISE), False),
        (False, (SKIP, SKIP), True),
        (False, (SKIP, PROMISE), False),
        (False, (SKIP, DOUBT, DOUBT), False),
    ],
)
def test_a_skip_needs_the_promise_of_every_server_or_the_skip_of_two(server, has_promised, heard, skips):
    if has_promised:
        server.promise()
    server.hear(*heard)
    server.beat()
    assert (2 in server.journal.skipped) == skips


def test_promises_do_not_suffice_below_a_stable_checkpoint(server):
    server.promise()
    server.agreement.stable_slot = 2
    server.hear(PROMISE, PROMISE, PROMISE)
    server.beat()
    assert not server.journal.skipped


@pytest.mark.parametrize("sequence", [1, 2])
def test_a_skip_takes_effect_when_it_is_durable_and_nothing_is_retried_meanwhile(sequence):
    server, skip = stuck_server(sequence), Stuck(sequence, is_skipped=True)
    server.beat()
    server.wait(10 * FIRST_PAUSE_MS)
    server.hear(skip, skip)
    for _ in range(2):
        server.skipping.on_heartbeat(server.feed, 0)
    assert (server.feed.is_held, server.journal.skipped) == (True, set())
    assert server.persist() == [Put(b"core/k" + sequence.to_bytes(8), b"")]
    assert (server.feed.is_held, server.skipping.held_ms, server.journal.skipped) == (False, None, {sequence})
    assert server.seen("request_skipped") == [{"sequence": sequence}]
    server.start()
    assert server.journal.skipped == {sequence}


def test_a_skip_is_told_to_all_peers_only_while_one_is_still_stuck(server):
    server.hear(SKIP, SKIP)
    server.beat()
    assert server.beat() == []
    server.hear(None, None, DOUBT)
    assert server.take("sends") == [(3, SKIP)]
    assert server.beat() == [SKIP]
    assert server.beat(ELECTION_MS + 1) == []


def test_stored_skips_and_promises_are_deleted_once_the_log_has_passed_them():
    keys = [prefix + sequence.to_bytes(8) for prefix in (b"core/k", b"core/p") for sequence in (3, 4, 5)]
    server = Server(stored=tuple(Put(key, b"") for key in keys))
    assert server.journal.skipped == server.journal.barred == {3, 4, 5}
    server.fill(5)
    server.cut(4)
    server.beat()
    server.hear(Stuck(4))
    assert (server.journal.skipped, server.journal.barred, server.take("sends")) == ({5}, {5}, [])
    server.start()
    assert server.journal.skipped == server.journal.barred == {5}


# -- retries -----------------------------------------------------------------------------------------------------


def test_the_pause_before_a_retry_doubles_up_to_64_times_its_first_length(server):
    for factor in (1, 2, 4, 8, 16, 32, 64, 64):
        server.beat()
        server.check_retries_after(factor * FIRST_PAUSE_MS)
        server.die_at(2, times=1)


@pytest.mark.parametrize(
    ("heard", "reboot_ms", "has_hung", "added_ms"),
    [
        ((DOUBT,), 70, True, 0),
        ((DOUBT, DOUBT), 0, False, 0),
        ((DOUBT, DOUBT), 70, False, 4 * 70),
        ((DOUBT, DOUBT), 70, True, 4 * 70 + 2 * EXECUTION_LIMIT_MS),
    ],
)
def test_if_a_quorum_is_stuck_the_pause_outlasts_a_retry_of_every_server(server, heard, reboot_ms, has_hung, added_ms):
    server.feed.has_hung = has_hung
    server.beat()
    if reboot_ms:
        server.feed.on_gone()
        server.beat(reboot_ms)
        server.feed.on_linked(hello(2))
    server.check_retries_after(FIRST_PAUSE_MS + added_ms - reboot_ms, *heard)


@pytest.mark.parametrize("cause", [Server.promise, lambda server: server.feed.on_gone()], ids=["promised", "down"])
def test_there_is_no_retry_after_a_promise_or_without_a_domain(server, cause):
    cause(server)
    server.beat()
    server.beat(100 * FIRST_PAUSE_MS)
    assert server.feed.is_held


# -- the operator ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("sequence", [1, 2])
def test_a_stuck_quorum_skips_only_with_the_consent_of_the_operator(sequence):
    server, doubt = stuck_server(sequence), Stuck(sequence)
    server.hear(doubt, doubt)
    server.beat()
    assert server.skipping.resolve(server.feed, sequence, skip=True, accepts_loss=True) == ""
    server.wait(ELECTION_MS + 1)
    server.hear(doubt)
    server.beat()
    assert not server.journal.skipped
    server.hear(doubt, doubt)
    server.beat()
    assert server.journal.skipped == {sequence}


def test_the_operator_can_have_an_operation_retried_at_once(server):
    server.beat()
    assert server.skipping.resolve(server.feed, 2, skip=False) == ""
    assert (server.feed.is_held, server.skipping.held_ms) == (False, None)


def test_the_operator_cannot_have_a_promise_broken(server):
    server.promise()
    assert "has promised never to execute operation 2" in server.skipping.resolve(server.feed, 2, skip=False)
    assert server.feed.is_held


@pytest.mark.parametrize(("sequence", "deaths"), [(1, 2), (2, 0)])
def test_the_operator_can_resolve_only_an_operation_that_stops_the_domain(server, sequence, deaths):
    server.feed.deaths = deaths
    assert "does not stop the domain" in server.skipping.resolve(server.feed, sequence, skip=True)
