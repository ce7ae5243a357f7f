"""When a server takes a snapshot for a requester, how long it keeps it, and how fast it serves its parts."""

import pytest

from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import Command
from exec_wrapper.protocol.wire import NextPart, StatePart, TakeState
from replica_manager.byzantine import donor
from replica_manager.byzantine.domains import Domains
from replica_manager.byzantine.donor import FETCHES_MAX, STATE_CREDIT, Donor
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.messages import FetchState, StateFetched, StateOffer, StateWanted, StateWantedFrom
from replica_manager.byzantine.settings import Application
from replica_manager.core.execution.power import Power
from replica_manager.protocol.state_digest import StateOrderError, part_digest
from tests.replica_manager.byzantine.workbench import ELECTION_MS, STALL_MS, START_MS, STATE_MS, Workbench, hello
from tests.simulation.fake_part_spool import MemorySpool

DOMAIN = "s1.g1"
ANY_FORMAT = StateWanted()


class Spool(MemorySpool):
    """Also knows which snapshots have parts on the disk."""

    def __init__(self):
        super().__init__()
        self.keys = set()

    def keep(self, point, domain, part_index, data):
        assert point > 0
        super().keep(point, domain, part_index, data)
        self.keys.add(point)

    def drop(self, point):
        super().drop(point)
        self.keys.discard(point)


class Server(Workbench):
    def start(self):
        super().start()
        self.domains, self.spool = Domains(self.context, self.storage.scan, Feed), Spool()
        self.donor, self.feed = Donor(self.context, self.domains, self.spool), self.domains.serving
        self.domains.on_linked(DOMAIN, hello())

    def execute(self, count):
        self.fill(count)
        self.feed.sent = self.feed.confirmed = self.journal.end.sequence
        self.agreement.executed_slot = self.journal.end.slot

    def want(self, client="s2", wanted=ANY_FORMAT):
        """Return whether the request is accepted."""
        request = self.request(client=client, command=wanted.command)
        self.donor.want(request)
        return client in self.donor.snapshots and self.donor.snapshots[client].number == request.number

    def begin(self, client="s2", wanted=ANY_FORMAT):
        assert self.want(client, wanted)
        assert self.donor.pump()
        return self.frames()

    def stream(self, *parts, first=0, ends=True):
        for index, data in enumerate(parts, first):
            is_last = ends and index == first + len(parts) - 1
            self.donor.on_part(self.feed.domain, StatePart(self.feed.sent + 1, index, is_last, data))

    def snapshot(self, *parts, client="s2"):
        self.begin(client)
        self.stream(*parts)
        self.take("sends")
        return self.donor.snapshots[client].manifest

    def beat(self, after_ms=0):
        self.wait(after_ms)
        self.donor.on_heartbeat()
        return self.take("sends")

    def fetch(self, fetch, count=1, sender=2):
        for _ in range(count):
            self.donor.on_fetch(sender, fetch)
        return [answer for receiver, answer in self.take("sends") if receiver == sender]


@pytest.fixture
def server():
    """It has executed two slots with one operation each."""
    server = Server()
    server.execute(2)
    return server


# -- taking ------------------------------------------------------------------------------------------------------


def test_a_snapshot_is_read_part_by_part_and_offered_when_it_is_complete(server):
    assert not server.donor.is_busy
    assert not server.donor.pump()
    assert server.begin() == [TakeState(2, 3, 1), NextPart(STATE_CREDIT)]
    server.stream(b"a", ends=False)
    assert (server.frames(), server.beat(), server.donor.read("s2", 0)) == ([NextPart(1)], [], None)
    assert server.donor.is_busy
    server.stream(b"b", first=1)
    manifest = server.donor.snapshots["s2"].manifest
    assert (manifest.slot, manifest.sequence, manifest.time_us) == server.journal.end
    assert manifest.part_digests == [part_digest(3, 0, False, b"a"), part_digest(3, 1, True, b"b")]
    assert server.take("sends") == server.beat() == [(2, StateOffer(2, manifest.digest))]
    assert server.seen("state_given") == [{"domain": DOMAIN, "point": 3, "client": "s2"}]
    assert (server.frames(), server.donor.is_busy) == ([], False)


@pytest.mark.parametrize(("count", "time_us"), [(0, 0), (2, 5001)])
def test_a_manifest_has_the_time_of_the_service(count, time_us):
    server = Server(application=Application(clock_start_us=5000))
    server.execute(count)
    assert server.snapshot(b"a").time_us == time_us


def test_another_command_asks_for_no_snapshot(server):
    server.donor.want(server.request(client=OPERATOR, command=Command(b"other")))
    assert server.donor.limit is None


@pytest.mark.parametrize(
    ("change", "is_busy"),
    [
        ({"sent": 1, "confirmed": 1}, True),
        ({"confirmed": 1}, True),
        ({"power": Power.SUSPENDED}, True),
        ({"power": Power.GONE}, False),
        ({"power": Power.GONE, "sent": 3}, False),
        ({"sent": 1, "confirmed": 1, "is_held": True}, False),
        ({"drop_tentative": lambda: False}, True),
    ],
)
def test_a_snapshot_waits_until_the_domain_runs_and_has_answered_exactly_the_earlier_operations(
    server, change, is_busy
):
    vars(server.feed).update(change)
    assert server.want()
    assert (server.donor.pump(), server.frames(), server.donor.limit, server.donor.is_busy) == (False, [], 2, is_busy)


def test_a_snapshot_waits_until_its_slot_is_in_the_log(server):
    server.deliver(is_logged=False)
    server.want()
    assert not server.donor.pump()
    server.persist()
    assert server.donor.pump()


def test_a_snapshot_whose_position_the_domain_has_passed_is_dropped(server):
    server.want()
    server.execute(1)
    server.want("s3")
    assert server.donor.limit == 2
    assert server.donor.pump()
    assert (server.frames(), list(server.donor.snapshots), server.donor.limit) == ([], ["s3"], 3)


def test_a_waiting_snapshot_is_dropped_when_the_log_has_passed_it(server):
    server.snapshot(b"a", client="s0")
    server.want("s2")
    server.fill(2)
    server.want("s3")
    server.cut(4)
    server.beat()
    assert list(server.donor.snapshots) == ["s0", "s3"]


@pytest.mark.parametrize(
    ("is_concurrent", "waited_ms", "is_dropped"),
    [(True, ELECTION_MS, False), (True, ELECTION_MS + 1, True), (False, STATE_MS, False)],
)
def test_a_service_that_could_execute_does_not_wait_long_for_a_second_snapshot(
    server, is_concurrent, waited_ms, is_dropped
):
    server.feed.hello = hello(is_concurrent=is_concurrent)
    server.begin("s2")
    server.want("s3")
    server.wait(waited_ms)
    assert server.donor.pump() == is_dropped == ("s3" not in server.donor.snapshots)
    assert not server.frames()


def test_a_second_snapshot_is_not_dropped_before_the_domain_has_reached_it(server):
    server.feed.hello = hello(is_concurrent=True)
    server.begin("s2")
    server.fill(1)
    server.want("s3")
    server.wait(STATE_MS)
    assert (server.donor.pump(), server.donor.limit) == (False, 3)


@pytest.mark.parametrize(
    ("client", "wished", "loaded", "taken"),
    [("s2", 1, 0, 3), ("s2", 1, 1, 1), ("s2", 0, 0, 3), (OPERATOR, 1, 0, 1), (OPERATOR, 4, 0, 3), (OPERATOR, 0, 0, 3)],
)
def test_an_older_format_is_used_only_for_the_operator_or_if_the_domain_has_loaded_it(
    server, client, wished, loaded, taken
):
    fresh = server.feed = server.domains.boot_fresh("")
    fresh.on_linked(hello(3, state_format=3))
    fresh.is_filled, fresh.durable = True, 2
    server.domains.promote("", loaded)
    assert server.begin(client, StateWanted(wished))[0].state_format == taken
    server.stream(b"a")
    assert server.donor.snapshots[client].manifest.state_format == taken


@pytest.mark.parametrize("change", [{"power": Power.GONE}, {"is_held": True}, {"suspicion": "it lies"}])
def test_a_server_gives_itself_no_snapshot_of_a_doubtful_domain(server, change):
    assert server.want("s1")
    vars(server.feed).update(change)
    assert (server.want("s1"), server.want("s2")) == (False, True)


def test_a_part_that_was_not_requested_is_a_fault_of_the_domain(server):
    with pytest.raises(StateOrderError, match="not requested"):
        server.stream(b"a")
    server.begin()
    with pytest.raises(StateOrderError, match="not requested"):
        server.donor.on_part("s1.g2", StatePart(3, 0, True, b"a"))


def test_a_snapshot_ends_with_its_domain(server):
    server.begin()
    server.stream(b"a", ends=False)
    server.feed.on_gone()
    server.donor.pump()
    assert (server.donor.snapshots, server.spool.keys) == ({}, set())


def test_a_snapshot_that_does_not_fit_the_disk_is_read_to_its_end_and_not_offered(server):
    server.begin()
    server.stream(b"a", ends=False)
    server.spool.is_full = True
    server.stream(b"b", b"c", first=1)
    assert [(one["part"], one["domain"]) for one in server.seen("state_part_lost")] == [(1, DOMAIN)]
    assert (server.beat(), server.spool.keys, server.donor.is_busy) == ([], set(), False)


def test_no_parts_are_kept_if_only_the_manifest_is_wanted(server):
    server.begin(OPERATOR, StateWanted(keeps_parts=False))
    server.stream(b"a")
    assert server.donor.snapshots[OPERATOR].manifest
    assert not server.spool.keys


# -- limits for requesters ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("took_ms", "rest_ms"), [(0, 10), (30, 300)])
def test_a_server_is_ignored_during_its_snapshot_and_for_ten_times_as_long_afterwards(server, took_ms, rest_ms):
    server.begin()
    server.wait(took_ms)
    assert not server.want()
    server.stream(b"a")
    server.wait(rest_ms - 1)
    assert (server.want("s2"), server.want("s3")) == (False, True)
    server.wait(1)
    assert server.want()


def test_a_new_request_replaces_one_that_waits(server):
    server.begin("s3")
    server.want()
    server.fill(1)
    assert server.want()
    assert server.donor.limit == 3


def test_the_operator_may_replace_a_snapshot_that_is_being_taken(server):
    server.begin(OPERATOR)
    server.stream(b"a", ends=False)
    assert server.want(OPERATOR)
    server.stream(b"b", first=1)
    assert not server.spool.keys
    assert server.donor.pump()
    assert server.want(OPERATOR)
    server.feed.on_gone()
    server.donor.pump()
    assert OPERATOR in server.donor.snapshots


def test_a_server_that_has_left_this_donor_out_cannot_name_it_for_a_while(server):
    named = StateWantedFrom(donors=(0, 1))
    assert not server.want("s2", StateWantedFrom(donors=(0, 3)))
    server.wait(STATE_MS - 1)
    assert (server.want("s2", named), server.want("s3", named), server.want("s2")) == (False, True, True)
    server.wait(1)
    assert server.want("s2", named)


# -- a full window -----------------------------------------------------------------------------------------------


def with_pending_requests(executed_count, delivered_count):
    server = Server()
    server.execute(executed_count)
    server.fill(delivered_count - executed_count)
    server.replica.pending += [
        server.request(b"get a"),
        server.request(client=OPERATOR, command=ANY_FORMAT.command),
        server.request(client="s2", command=ANY_FORMAT.command),
    ]
    server.beat()
    return server


def test_a_server_is_served_without_a_slot_when_the_window_has_stayed_full():
    server = with_pending_requests(8, 8)
    server.beat(STALL_MS - 1)
    assert not server.donor.snapshots
    server.beat(1)
    assert list(server.donor.snapshots) == ["s2"]
    server.donor.pump()
    server.stream(b"a")
    offers = server.take("sends")
    assert [server.beat(STATE_MS) for _ in range(3)] == [offers] * 3, "the snapshot must be kept, not taken again"


def test_a_snapshot_from_before_the_window_filled_is_replaced():
    server = with_pending_requests(2, 2)
    server.snapshot(b"a")
    server.execute(6)
    server.beat()
    server.beat(STALL_MS)
    assert server.donor.limit == 8


@pytest.mark.parametrize(("executed_count", "delivered_count"), [(7, 7), (7, 8), (8, 9)])
def test_a_pending_request_is_not_served_before_the_donor_has_stopped_at_the_end_of_the_window(
    executed_count, delivered_count
):
    server = with_pending_requests(executed_count, delivered_count)
    server.beat(START_MS)
    assert not server.donor.snapshots


# -- giving ------------------------------------------------------------------------------------------------------


def test_each_requester_gets_the_manifest_and_the_parts_of_its_own_snapshot_only(server):
    manifest, other = server.snapshot(b"a", b"b"), server.snapshot(b"c", b"d", client="s3")
    digest = manifest.digest
    assert server.fetch(FetchState(digest)) == [StateFetched(digest, manifest=manifest)]
    assert server.fetch(FetchState(digest, 1)) == [StateFetched(digest, 1, data=b"b")]
    assert server.fetch(FetchState(digest, 2)) == [StateFetched(digest, 2)]
    assert server.fetch(FetchState(other.digest, 1)) == [StateFetched(other.digest, 1)]
    assert server.fetch(FetchState(digest), sender=0) == [StateFetched(digest)]
    server.want("s0")
    assert server.fetch(FetchState(digest), sender=0) == [StateFetched(digest)]


def test_a_snapshot_is_deleted_when_nobody_has_read_it_for_a_while(server):
    server.snapshot(b"a")
    assert server.beat(STATE_MS)
    assert server.donor.read("s2", 0) == b"a"
    assert server.beat(STATE_MS)
    assert not server.beat(1)
    assert (server.donor.read("s2", 0), server.spool.keys) == (None, set())


def test_small_requests_are_limited_per_heartbeat_and_peer_and_only_a_few_of_them_wait(server):
    fetch = FetchState(bytes(32))
    assert len(server.fetch(fetch, 1000)) == 256
    assert len(server.fetch(fetch, sender=3)) == 1
    assert [len(server.beat()), len(server.beat())] == [FETCHES_MAX, 0]


@pytest.mark.parametrize("index", [0, None])
def test_large_answers_count_by_their_size_and_an_overdraft_is_paid_off(server, monkeypatch, index):
    monkeypatch.setattr(donor, "BUDGET_BYTES", 48)
    monkeypatch.setattr(donor, "FETCH_COST_MIN", 1)
    manifest = server.snapshot(bytes(64), b"")
    assert len(manifest.parts) == 64
    assert len(server.fetch(FetchState(manifest.digest, index), 8)) == 1
    served = [sum(isinstance(one, StateFetched) for _, one in server.beat()) for _ in range(4)]
    assert served == [1, 1, 0, 1]
