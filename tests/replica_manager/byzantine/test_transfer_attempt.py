"""One attempt to fill a fresh domain: whom it asks, which offers it believes, and when it changes its source."""

from dataclasses import replace

import pytest

from exec_wrapper.protocol.wire import Ping, Pong, Rewound, SetPart, SetState, StateSet
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.messages import FetchState, StateFetched, StateOffer, StateWanted, StateWantedFrom
from replica_manager.byzantine.recovery import Transfer, choose_donors
from replica_manager.byzantine.settings import Application
from replica_manager.byzantine.settlement import SETTLE_SESSION
from tests.agreement.pbft.fake_signer import key_of
from tests.replica_manager.byzantine.lockstep import SETTINGS
from tests.replica_manager.byzantine.settling import SettlingBench
from tests.replica_manager.byzantine.workbench import ELECTION_MS, STATE_MS, Workbench, hello, manifest_of

MANIFEST = manifest_of(5, b"a", b"b")
DIGEST, OTHER = MANIFEST.digest, bytes(32)
ASK_ALL, ASK_TWO = StateWanted(1).command, StateWantedFrom(1, donors=(2, 3)).command


class Server(Workbench):
    """It has delivered `slots` slots, and begins a transfer."""

    def __init__(self, slots=5, first_slot=0, trusts_self=True, donors=(), has_key=True, **options):
        super().__init__(**options)
        self.fill(slots)
        self.hear_status(0, 2, 3)
        if not has_key:
            self.signer.keys.clear()
        self.feed = Feed(self.context, "s1.g2", is_filled=False)
        self.feed.on_linked(hello())
        self.transfer = Transfer(self.context, self.feed, 1, first_slot, trusts_self=trusts_self, donors=donors)

    def beat(self, after_ms=0, responsive=(0, 2, 3)):
        self.wait(after_ms)
        self.hear_status(*responsive)
        self.transfer.on_heartbeat()
        return self.asked()

    def order(self):
        """Return the pending commands, as if they had been delivered."""
        commands, self.replica.pending = [one.command for one in self.replica.pending], []
        return commands

    def asked(self):
        """Return and clear the requests to sources: the source, and the part or None for the manifest."""
        sends, self.context.to_self = [(self.own, one) for one in self.context.to_self] + self.take("sends"), []
        assert all(isinstance(one, FetchState) for _, one in sends)
        return [(source, one.index) for source, one in sends]

    def offer(self, *senders, slot=5, digest=DIGEST):
        for sender in senders:
            self.transfer.on_offer(sender, StateOffer(slot, digest))
        return self.asked()

    def answer(self, sender, index=None, digest=DIGEST, **content):
        self.transfer.on_fetched(sender, StateFetched(digest, index, **content))
        return self.asked()


@pytest.fixture
def fetching():
    """A server that has the manifest, and has asked server 0 for both parts. Server 2 has them too."""
    server = Server()
    assert server.offer(0, 2) == [(0, None)]
    assert server.answer(0, manifest=MANIFEST) == [(0, 0), (0, 1)]
    return server


# -- choosing donors ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("count", "has_state", "passive", "donors"),
    [
        (4, True, (), (1, 2)),
        (4, True, (3,), (1, 3)),
        (4, False, (), ()),
        (5, False, (), (2, 3)),
        (5, False, (4,), (2, 4)),
    ],
)
def test_the_donors_are_this_server_then_passive_ones_and_the_leader_last(count, has_state, passive, donors):
    bench = Workbench(weights=(1,) * count)
    bench.deliver(passive=passive)
    bench.hear_status(*bench.agreement.peers)
    assert choose_donors(bench.context, has_state=has_state) == donors


@pytest.mark.parametrize(
    ("third", "silent_ms", "executed_slot", "count"),
    [(3, ELECTION_MS, 4, 2), (3, ELECTION_MS + 1, 4, 0), (3, 0, 3, 0), (7, 0, 4, 0)],
)
def test_donors_are_named_only_if_enough_members_are_responsive_and_up_to_date(third, silent_ms, executed_slot, count):
    bench = Workbench()
    bench.agreement.stable_slot = 4
    bench.hear_status(third, executed_slot=executed_slot)
    bench.wait(silent_ms)
    bench.hear_status(0, 2, executed_slot=4)
    assert len(choose_donors(bench.context, has_state=True)) == count


# -- asking ------------------------------------------------------------------------------------------------------


def test_a_request_for_the_state_cannot_supersede_a_settlement():
    (request,) = Server().replica.pending
    assert request.session != SETTLE_SESSION


def test_the_pause_between_requests_doubles_up_to_a_limit():
    server = Server()
    assert server.order() == [ASK_ALL]
    for pause_ms in (*(2 * ELECTION_MS << doublings for doublings in range(6)), 16 * STATE_MS, 16 * STATE_MS):
        server.beat(pause_ms - 1)
        assert server.order() == []
        server.beat(1)
        assert server.order() == [ASK_ALL]


def test_the_pause_begins_when_the_request_is_delivered():
    server = Server()
    server.beat(STATE_MS)
    assert server.order() == [ASK_ALL]
    server.beat(2 * ELECTION_MS - 1)
    assert server.order() == []
    server.beat(1)
    assert server.order() == [ASK_ALL]


def test_a_server_asks_as_soon_as_it_has_a_key():
    server = Server(has_key=False)
    assert server.order() == []
    server.signer.keys.add(key_of(1))
    server.beat()
    assert server.order() == [ASK_ALL]


def test_this_server_is_a_responsive_donor_without_heartbeats():
    server = Server(donors=(1, 2))
    server.beat(ELECTION_MS + 1)
    assert server.order() == [StateWantedFrom(1, donors=(1, 2)).command]


@pytest.mark.parametrize(
    ("responsive", "offer", "limit_ms"),
    [
        pytest.param((0, 2), None, ELECTION_MS + 1, id="a donor is silent"),
        pytest.param((2, 3), None, STATE_MS, id="no offer"),
        pytest.param((2, 3), (2, 6), 2 * 100 + 2 * ELECTION_MS, id="only one donor offers"),
        pytest.param((2, 3), (2, 5), STATE_MS, id="an offer from before the request"),
        pytest.param((2, 3), (0, 6), STATE_MS, id="an offer of another server"),
    ],
)
def test_all_servers_are_asked_when_the_donors_have_had_their_time(responsive, offer, limit_ms):
    server = Server(donors=(2, 3))
    server.wait(100)
    if offer:
        server.offer(offer[0], slot=offer[1])
    server.beat(limit_ms - 101, responsive)
    assert len(server.replica.pending) == 1
    server.beat(1, responsive)
    assert len(server.replica.pending) == 2
    server.beat(1, responsive)
    assert server.order() == [ASK_TWO, ASK_ALL]


# -- offers ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("trusts_self", "senders", "asked"),
    [
        (True, (0,), []),
        (True, (0, 0), []),
        (True, (0, 7), []),
        (True, (2, 0), [(2, None)]),
        (True, (0, 1), [(1, None)]),
        (False, (0, 1), []),
        (False, (0, 2), [(0, None)]),
    ],
)
def test_two_equal_offers_are_needed_and_a_trusted_local_one_is_fetched_first(trusts_self, senders, asked):
    assert Server(trusts_self=trusts_self).offer(*senders) == asked


def test_offers_of_different_snapshots_do_not_add_up():
    server = Server()
    assert server.offer(0) + server.offer(2, digest=OTHER) + server.offer(3, slot=4) == []


@pytest.mark.parametrize(
    ("first_slot", "slot", "is_used"), [(0, 3, False), (0, 4, True), (5, 4, False), (5, 5, True), (0, 7, False)]
)
def test_a_snapshot_must_be_recent_enough_and_lie_within_the_log(first_slot, slot, is_used):
    server = Server(6, first_slot)
    server.cut(4)
    assert bool(server.offer(0, 2, slot=slot)) == is_used
    assert server.transfer.slot == (slot if is_used else 6)


def test_each_new_snapshot_that_the_log_has_passed_is_reported_once_and_the_log_is_kept_for_the_next():
    server = Server(1)
    server.fill(4)
    server.cut(4)
    for slot in (1, 2, 2, 3):
        server.offer(0, 2, slot=slot)
    reports = [(one["attempt"], one["reason"].partition(";")[0]) for one in server.seen("replacement_retried")]
    assert reports == [(1, "writes outran the snapshot of slot 2"), (2, "writes outran the snapshot of slot 3")]
    server.beat()
    assert (server.transfer.slot, server.transfer.failure) == (4, "")


@pytest.mark.parametrize(
    ("offers", "is_hopeless"),
    [
        ({}, False),
        ({0: (5, 1), 2: (5, 2)}, False),
        ({0: (5, 1), 2: (5, 2), 3: (5, 3)}, True),
        ({0: (5, 1), 1: (5, 4), 2: (5, 2), 3: (5, 3)}, True),
        ({0: (5, 1), 2: (5, 2), 3: (5, 2)}, False),
        ({0: (5, 1), 2: (5, 2), 3: (6, 3)}, False),
        ({0: (4, 1), 2: (4, 2), 3: (4, 3)}, False),
    ],
)
def test_a_transfer_is_hopeless_if_all_peers_offer_different_states_of_one_recent_slot(offers, is_hopeless):
    server = Server(first_slot=5)
    for sender, (slot, state) in offers.items():
        server.offer(sender, slot=slot, digest=bytes([state]) * 32)
    assert server.transfer.is_hopeless == is_hopeless


# -- fetching ----------------------------------------------------------------------------------------------------


def test_the_parts_are_passed_on_in_order_and_the_domain_then_continues_after_the_snapshot(fetching):
    transfer = fetching.transfer
    assert (transfer.manifest, fetching.frames()) == (MANIFEST, [SetState(6, 1)])
    fetching.answer(0, 1, data=b"b")
    fetching.answer(2, 0, data=b"a")
    assert fetching.frames() == [SetPart(0, False, b"a"), Ping(0), SetPart(1, True, b"b")]
    assert [transfer.on_frame(Pong(0)), transfer.on_frame(StateSet(6))] == [True, True]
    assert (fetching.feed.has_state, fetching.feed.sent) == (True, 5)
    assert (fetching.beat(2 * STATE_MS), transfer.failure) == ([], "")


def test_a_server_that_has_skipped_slots_learns_the_unsettled_operations_from_the_manifest():
    server, peer = Server(0, application=Application(is_best_effort=True)), SettlingBench()
    peer.fill(4)
    server.skip_to(peer)
    manifest = manifest_of(4, b"a", extra=peer.journal.extra)
    server.offer(0, 2, slot=4, digest=manifest.digest)
    server.answer(0, digest=manifest.digest, manifest=manifest)
    assert server.journal.extra == peer.journal.extra


@pytest.mark.parametrize("frame", [Pong(0), StateSet(6), Rewound(6)])
def test_an_acknowledgement_that_is_not_due_is_refused(fetching, frame):
    assert not Server().transfer.on_frame(frame)
    assert not fetching.transfer.on_frame(frame)
    assert not fetching.feed.is_filled


@pytest.mark.parametrize(("has_failed", "asked"), [(False, [(0, 4)]), (True, [])])
def test_another_part_is_fetched_when_the_domain_has_consumed_one(has_failed, asked):
    server, manifest = Server(), manifest_of(5, *[b"a"] * 6)
    server.offer(0, 2, digest=manifest.digest)
    server.answer(0, digest=manifest.digest, manifest=manifest)
    server.answer(0, 0, manifest.digest, data=b"a")
    if has_failed:
        server.beat(STATE_MS + 1)
    assert server.transfer.on_frame(Pong(0))
    assert server.asked() == asked


@pytest.mark.parametrize(
    ("sender", "answer"),
    [
        pytest.param(3, {"index": 0, "data": b"a"}, id="no source"),
        pytest.param(0, {"digest": OTHER}, id="another snapshot"),
        pytest.param(0, {"manifest": MANIFEST}, id="the manifest again"),
        pytest.param(0, {"manifest": MANIFEST, "index": 0, "data": b"a"}, id="a manifest with a part"),
        pytest.param(0, {"data": b"a"}, id="no index"),
        pytest.param(0, {"index": 9, "data": b"a"}, id="a part that was not requested"),
    ],
)
def test_an_answer_that_was_not_requested_is_ignored(fetching, sender, answer):
    fetching.frames()
    assert (fetching.answer(sender, **answer), fetching.frames(), fetching.take("events")) == ([], [], [])


def test_an_answer_that_comes_too_early_is_ignored():
    server = Server()
    assert server.answer(0, manifest=MANIFEST) == []
    server.offer(0, 2)
    assert (server.answer(0, 0, data=b"a"), server.take("events")) == ([], [])


@pytest.mark.parametrize(("data", "reports"), [(None, []), (b"x", [{"server": 0, "slot": 5, "part": 1}])])
def test_a_source_that_lacks_or_damages_a_part_is_never_asked_again(fetching, data, reports):
    assert fetching.answer(0, 1, data=data) == [(2, 0), (2, 1)]
    assert fetching.seen("state_part_damaged") == reports
    fetching.offer(0, 2)
    fetching.offer(3, digest=OTHER)
    assert fetching.answer(2, 0) == []
    assert fetching.transfer.failure == "no server supplies the snapshot of slot 5 any more"


def test_a_source_with_a_false_manifest_is_blamed():
    server = Server()
    server.offer(0, 2)
    assert server.answer(0, manifest=manifest_of(5, b"a")) == [(2, None)]
    assert (server.take("offenders"), server.transfer.manifest) == ([0], None)


def test_a_snapshot_in_a_newer_format_than_the_image_reads_fails_for_good():
    server, manifest = Server(), manifest_of(5, b"a", state_format=2)
    server.offer(0, 2, digest=manifest.digest)
    server.answer(0, digest=manifest.digest, manifest=manifest)
    assert server.transfer.failure == "its image cannot read the state format 2"
    assert server.answer(0, digest=manifest.digest) + server.beat(ELECTION_MS) + server.frames() == []


@pytest.mark.parametrize(("slot", "is_outrun"), [(3, True), (4, False)])
def test_a_snapshot_that_the_log_passes_is_not_loaded(slot, is_outrun):
    server, manifest = Server(), manifest_of(slot, b"a")
    server.offer(0, 2, slot=slot, digest=manifest.digest)
    server.cut(4)
    server.answer(0, digest=manifest.digest, manifest=manifest)
    server.beat()
    assert ("outran" in server.transfer.failure) == is_outrun == (not server.frames())


def test_silent_sources_are_asked_in_turn_including_one_that_offers_later():
    server = Server(state_ms=100 * ELECTION_MS)
    server.offer(0, 2, 3)
    for source in (2, 3, 0):
        assert server.beat(ELECTION_MS - 1) == []
        assert server.beat(1) == [(source, None)]


@pytest.mark.parametrize("sources", [(0, 2), (0, 2, 3)])
def test_every_source_gets_a_turn_within_half_the_time_for_which_it_keeps_the_snapshot(sources):
    server = Server(state_ms=1200, agreement=replace(SETTINGS.agreement, election_ms=10_000))
    server.wait(5000)
    server.offer(*sources)
    for source in (*sources[1:], sources[0]):
        assert server.beat(600 // len(sources) - 1) == []
        assert server.beat(1) == [(source, None)]


def test_the_only_source_keeps_its_turn():
    server = Server(agreement=replace(SETTINGS.agreement, election_ms=10_000))
    server.offer(0, 2)
    server.answer(0)
    assert server.beat(STATE_MS) == []


@pytest.mark.parametrize("step_count", [1, 2, 3, 4])
def test_a_transfer_fails_if_it_makes_no_progress_for_a_while(step_count):
    server = Server()
    steps = [
        lambda: server.offer(0, 2),
        lambda: server.answer(0, manifest=MANIFEST),
        lambda: server.answer(0, 0, data=b"a"),
        lambda: server.transfer.on_frame(Pong(0)),
    ]
    for step in steps[:step_count]:
        server.wait(100)
        step()
    server.beat(STATE_MS)
    assert not server.transfer.failure
    if step_count > 2:
        server.answer(0, 0, data=b"a")  # A repeated part is no progress.
    server.beat(1)
    assert server.transfer.failure == f"the snapshot of slot 5 has made no progress for {STATE_MS} ms"
