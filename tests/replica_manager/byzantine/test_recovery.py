"""When a server replaces its domain, when the fresh one takes over, and when the replacement is given up."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from exec_wrapper.protocol.wire import Execute, Executed, StateSet, Sync, Synced
from replica_manager.byzantine.domains import Domains
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.messages import StateFetched, StateOffer, StateWanted, StateWantedFrom
from replica_manager.byzantine.output import RecoveryStatus
from replica_manager.byzantine.recovery import OFFER_TIMEOUT_FACTOR, OUTVOTED, Recovery
from replica_manager.core.execution.power import Power, PowerAction
from tests.agreement.pbft.fake_signer import membership_of
from tests.replica_manager.byzantine.lockstep import SETTINGS
from tests.replica_manager.byzantine.workbench import ELECTION_MS, STATE_MS, Workbench, hello, manifest_of

OFFER_TIMEOUT_MS = OFFER_TIMEOUT_FACTOR * STATE_MS


def history_of(slot_count):
    """Return settings with which the log usually keeps the bytes of this many slots."""
    bench = Workbench()
    bench.fill(slot_count)
    return replace(SETTINGS.agreement, history_bytes=bench.agreement.history.bytes_after(0))


TWO_SLOTS = history_of(2)


class Server(Workbench):
    """Its domain, if it has one, has executed two slots with one operation each."""

    def start(self):
        super().start()
        self.domains = Domains(self.context, self.storage.scan, Feed)
        self.execution, self.skipping = SimpleNamespace(slot=0, update_count=0), SimpleNamespace(held_ms=None)
        self.has_forgotten_outcomes = False
        self.recovery = Recovery(self.context, self.domains, self.execution, self, self.skipping)
        self.old = self.domains.serving
        self.domains.on_linked(self.old.domain, hello())
        self.execute(2)
        self.take("boots")

    def forget(self):
        self.has_forgotten_outcomes = True

    def execute(self, count):
        self.fill(count)
        self.execution.slot = self.journal.end.slot
        if self.old.is_linked:
            self.old.sent = self.old.confirmed = self.journal.end.sequence

    @property
    def reason(self):
        return self.recovery.status.reason

    def beat(self, after_ms=0):
        """Return the domains that boot."""
        self.wait(after_ms)
        self.recovery.on_heartbeat()
        self.persist()
        return self.take("boots")

    def pump(self, *, is_donating=False, **options):
        self.recovery.pump(is_donating=is_donating, **options)
        return self.frames()

    def link_fresh(self, greeting=None, **options):
        self.beat()
        self.fresh = self.domains.fresh
        self.domains.on_linked(self.fresh.domain, greeting or hello())
        self.pump(**options)

    def fetch_manifest(self, slot=2, senders=(0, 2)):
        """Return whether the offers were believed."""
        manifest, transfer = manifest_of(slot, b"a"), self.recovery.transfer
        for sender in senders:
            transfer.on_offer(sender, StateOffer(slot, manifest.digest))
        transfer.on_fetched(0, StateFetched(manifest.digest, manifest=manifest))
        return transfer.manifest is not None

    def load(self, slot=2):
        self.recovery.begin("a test", "next")
        self.link_fresh()
        assert self.fetch_manifest(slot)
        self.recovery.transfer.on_fetched(0, StateFetched(self.recovery.transfer.manifest.digest, 0, data=b"a"))
        self.recovery.transfer.on_frame(StateSet(slot + 1))
        self.frames()

    def sync(self):
        assert self.pump() == [Sync()]
        self.fresh.take(Synced(self.fresh.sent + 1))

    def kill_fresh(self):
        self.domains.on_gone(self.domains.fresh, "it died")
        self.pump()

    @property
    def is_replaced(self):
        return self.domains.serving is not self.old


@pytest.fixture
def server():
    return Server(agreement=TWO_SLOTS)


# -- reasons -----------------------------------------------------------------------------------------------------


def test_a_healthy_domain_is_left_alone(server):
    assert server.beat(10 * STATE_MS) == server.pump() == []
    assert (server.recovery.status, server.recovery.needed_slot) == (RecoveryStatus("", 0, 0, 0, 0, ""), None)


def test_a_server_without_state_boots_a_domain_at_once():
    server = Server(is_founder=False)
    assert [boot.domain for boot in server.beat()] == ["s1.g1"]
    assert server.seen("replacement_began") == [{"domain": "s1.g0", "reason": "the server has no state", "image": ""}]


@pytest.mark.parametrize(
    ("change", "is_needed"), [({"sent": 4}, False), ({"sent": 3}, True), ({"sent": 0, "hello": None}, False)]
)
def test_a_domain_that_is_known_to_be_behind_the_log_is_replaced(server, change, is_needed):
    server.execute(2)
    server.cut(4)
    vars(server.old).update(change)
    server.beat()
    assert server.reason == "the log does not reach back to its state" * is_needed


@pytest.mark.parametrize(("failures", "deaths", "is_needed"), [(1, 0, False), (2, 0, True), (2, 1, False)])
def test_a_domain_that_stops_twice_is_replaced_unless_an_operation_is_the_cause(server, failures, deaths, is_needed):
    server.domains.failures, server.old.deaths = failures, deaths
    server.beat()
    assert server.reason == "it does not keep running" * is_needed


@pytest.mark.parametrize(
    ("is_held", "held_for_ms", "beyond", "is_needed"),
    [
        (True, ELECTION_MS, (0, 2), True),
        (True, ELECTION_MS - 1, (0, 2), False),
        (True, None, (0, 2), False),
        (True, ELECTION_MS, (0,), False),
        (False, ELECTION_MS, (0, 2), False),
    ],
)
def test_a_domain_is_replaced_if_two_others_have_passed_the_operation_that_stops_it(
    server, is_held, held_for_ms, beyond, is_needed
):
    server.old.is_held, server.old.deadly = is_held, 2
    server.skipping.held_ms = None if held_for_ms is None else server.now_ms - held_for_ms
    server.hear_status(0, 2, 3, executed_slot=1)
    server.hear_status(*beyond, executed_slot=2)
    server.beat()
    assert server.reason == "operation 2 stops it, but not the domains of other servers" * is_needed


@pytest.mark.parametrize(
    ("restart_slot", "stable_slot", "sent", "is_suspected"),
    [(0, 9, 13, True), (0, 12, 13, True), (0, 8, 13, False), (0, 13, 13, False), (0, 9, 12, False), (1, 9, 13, False)],
)
def test_a_domain_that_stays_ahead_of_the_log_for_a_whole_window_is_replaced(
    server, restart_slot, stable_slot, sent, is_suspected
):
    server.execute(10)
    server.context.restart_slot, server.agreement.stable_slot, server.old.sent = restart_slot, stable_slot, sent
    server.beat()
    assert server.reason == "it claims a position that the cell has not reached" * is_suspected


def test_a_suspicion_causes_one_replacement_per_interval(server):
    server.old.suspicion = "it lies"
    server.link_fresh()
    server.beat(OFFER_TIMEOUT_MS + 1)
    assert server.recovery.status.abandoned == 1
    server.beat(SETTINGS.dissent_interval_ms - OFFER_TIMEOUT_MS - 2)
    assert server.reason == ""
    server.beat(1)
    assert server.reason == "it lies"


@pytest.mark.parametrize("own", range(4))
@pytest.mark.parametrize(("after_ms", "begins"), [(-1, False), (0, True), (999, True), (1000, False), (10_000, False)])
def test_an_outvoted_domain_is_replaced_only_at_the_start_of_its_servers_turn(own, after_ms, begins):
    server = Server(own, dissent_interval_ms=40_000)
    server.old.is_outvoted = True
    server.beat(40_000 - server.now_ms % 40_000 + 10_000 * own + after_ms)
    assert server.reason == OUTVOTED * begins


def test_an_outvoted_domain_is_kept_if_its_replacement_fails_and_gets_one_attempt_per_interval():
    server = Server(0, dissent_interval_ms=10**9)
    assert not server.beat(10**9 - server.now_ms % 10**9)
    server.old.is_outvoted = True
    server.link_fresh()
    server.beat(OFFER_TIMEOUT_MS + 1)
    assert (server.recovery.status.abandoned, server.is_replaced) == (1, False)
    assert not server.beat()  # It is still this server's turn.
    assert not server.beat(10**9 - OFFER_TIMEOUT_MS - 2)
    server.beat(1)
    assert server.reason == OUTVOTED


@pytest.mark.parametrize(("own", "turn_ms"), [(0, 4000), (1, 1000), (3, 3000)])
def test_the_turns_for_proactive_recovery_divide_the_interval_evenly(own, turn_ms):
    server = Server(own, recovery_interval_ms=4000)
    assert server.now_ms % 4000 == 0
    assert not server.beat(turn_ms - 1)
    assert server.beat(1)
    assert server.reason == "its proactive recovery is due"


def test_a_turn_by_the_number_of_updates_comes_once_per_period():
    server, turns = Server(recovery_updates=8), []
    for server.execution.update_count in range(20):
        if server.beat():
            turns.append(server.execution.update_count)
            server.link_fresh()
            server.beat(OFFER_TIMEOUT_MS + 1)
    assert turns == [2, 10, 18]


def test_a_server_that_is_no_member_replaces_nothing(server):
    server.recovery.begin("a test")
    server.link_fresh()
    server.agreement.membership = membership_of((1,), 0)
    assert (server.beat(), server.reason, server.domains.fresh, server.recovery.transfer) == ([], "", None, None)
    assert server.recovery.begin("a test") == "server 1 is not a member in epoch 0"


@pytest.mark.parametrize(("is_needed", "image"), [(False, "next"), (True, "")])
def test_only_one_replacement_runs_at_a_time(server, is_needed, image):
    assert server.recovery.begin("a test") == ""
    server.domains.failures = 2 * is_needed
    assert server.recovery.begin("more", image) == "server 1 is replacing its domain already, because a test"


def test_a_replacement_that_is_needed_can_be_given_another_image():
    server = Server(is_founder=False)
    server.link_fresh()
    assert server.recovery.begin("a test", "next") == ""
    assert [(boot.domain, boot.image) for boot in server.beat()] == [("s1.g2", "next")]
    assert server.recovery.transfer is None


# -- the transfer ------------------------------------------------------------------------------------------------


def test_the_state_is_asked_for_once_the_fresh_domain_has_connected(server):
    server.recovery.begin("a test")
    assert server.pump() == []
    server.beat()
    server.pump()
    assert (server.replica.pending, server.beat(STATE_MS)) == ([], [])
    server.link_fresh()
    server.pump()
    assert len(server.replica.pending) == 1
    server.fetch_manifest()
    assert server.recovery.status == RecoveryStatus("a test", 0, 1, 0, 0, "")


@pytest.mark.parametrize(("old", "fresh", "wanted"), [(1, 2, 1), (3, 2, 2), (None, 2, 2)])
def test_the_format_is_one_that_both_images_know(server, old, fresh, wanted):
    server.old.hello = old and hello(state_format=old)
    server.recovery.begin("a test")
    server.link_fresh(hello(state_format=fresh))
    assert StateWanted.of(server.replica.pending[0].command) == StateWanted(wanted)


@pytest.mark.parametrize(
    ("change", "is_used"), [({}, False), ({"power": Power.GONE}, True), ({"power": Power.GONE, "is_held": True}, False)]
)
@pytest.mark.parametrize("slot", [0, 1])
def test_a_snapshot_from_before_the_replacement_helps_only_a_server_without_state(server, change, is_used, slot):
    vars(server.old).update(change)
    server.recovery.begin("a test")
    server.link_fresh()
    assert server.fetch_manifest(slot) == is_used


@pytest.mark.parametrize("suspicion", ["", "it lies"])
def test_the_offer_of_a_suspected_domain_does_not_count(server, suspicion):
    server.old.suspicion = suspicion
    server.recovery.begin("a test")
    server.link_fresh()
    assert server.fetch_manifest(senders=(0, 1)) == (not suspicion)


@pytest.mark.parametrize(
    ("change", "donors"),
    [({}, (1, 2)), ({"is_held": True}, (2, 3)), ({"suspicion": "it lies"}, (2, 3)), ({"power": Power.GONE}, (2, 3))],
)
def test_a_server_names_itself_as_a_donor_only_with_a_sound_domain(change, donors):
    server = Server(weights=(1,) * 5)
    server.hear_status(0, 2, 3, 4)
    vars(server.old).update(change)
    server.recovery.begin("a test")
    server.link_fresh()
    assert StateWantedFrom.of(server.replica.pending[0].command).donors == donors


@pytest.mark.parametrize("cause", ["concurrent snapshots", "a second attempt"])
def test_no_donors_are_named_in_case_of(server, cause):
    server.recovery.begin("a test")
    if cause == "a second attempt":
        server.beat()
        server.kill_fresh()
        server.wait(ELECTION_MS)
    server.hear_status(0, 2, 3)
    server.link_fresh(hello(is_concurrent=cause == "concurrent snapshots"))
    assert StateWanted.of(server.replica.pending[0].command)


# -- taking over -------------------------------------------------------------------------------------------------


def test_the_fresh_domain_syncs_and_is_fed_up_to_the_old_one_before_it_serves(server):
    server.load()
    server.execute(1)
    server.fill(1)
    server.sync()
    assert (server.is_replaced, server.take("power")) == (False, [("s1.g2", PowerAction.SERVE)])
    assert [(type(one), one.sequence) for one in server.pump(is_donating=True)] == [(Execute, 3)]
    server.fresh.take(Executed(3, b"reply", b""))
    assert (server.pump(is_donating=True), server.is_replaced, server.take("power")) == ([], False, [])
    assert server.pump() == []
    assert (server.domains.serving, server.fresh.answers, server.has_forgotten_outcomes) == (server.fresh, {}, True)
    assert (server.domains.disks.image, server.domains.disks.loaded_format) == ("next", 1)
    assert server.seen("domain_replaced") == [{"domain": "s1.g2", "replaced": "s1.g1", "slot": 2}]
    assert server.recovery.status == RecoveryStatus("", 0, 0, 1, 0, "")
    server.recovery.begin("another test")
    assert [boot.image for boot in server.beat()] == ["next"]


@pytest.mark.parametrize("has_old_domain", [False, True])
def test_a_snapshot_from_before_the_first_operation_is_followed_like_any_other(has_old_domain):
    server = Server()
    server.old.power = Power.GONE
    server.load(0)
    if has_old_domain:
        server.old.power = Power.RUNNING
    server.sync()
    assert [frame.sequence for frame in server.pump()] == [1, 2] * has_old_domain
    assert server.is_replaced


def test_the_fresh_domain_does_not_serve_while_it_is_far_behind():
    server = Server()
    server.load()
    server.sync()
    server.deliver(server.request(*[b"get a"] * 256))
    server.execute(1)
    for frame in server.pump():
        server.fresh.take(Executed(frame.sequence, b"", b""))
    assert not server.is_replaced
    server.pump()
    assert server.is_replaced


@pytest.mark.parametrize(("slot_count", "is_urgent"), [(4, False), (5, True)])
def test_the_fresh_domain_serves_early_once_half_of_the_allowed_log_is_used(server, slot_count, is_urgent):
    server.load()
    server.execute(slot_count)
    server.sync()
    assert not server.is_replaced
    server.pump(is_donating=True)
    assert server.is_replaced == is_urgent


def test_the_log_is_kept_for_a_transfer_up_to_four_times_its_usual_size(server):
    server.load()
    server.execute(8)
    assert server.recovery.needed_slot == 2
    server.execute(1)
    assert server.recovery.needed_slot is None


def test_a_small_limit_on_slots_does_not_cut_the_log_during_a_transfer():
    server = Server(agreement=replace(SETTINGS.agreement, history_slots=1))
    server.load()
    server.execute(8)
    assert server.recovery.needed_slot == 2


@pytest.fixture
def replaying(server):
    """The fresh domain serves at slot 2, and the log ends at slot 7."""
    server.load()
    server.execute(5)
    server.sync()
    server.pump()
    return server


def test_the_log_is_kept_for_the_new_domain_until_it_has_come_close_to_the_end(replaying):
    for replaying.fresh.confirmed, needed_slot in ((2, 2), (5, 5), (6, None), (2, None)):
        replaying.beat()
        assert replaying.recovery.needed_slot == needed_slot
    assert not replaying.seen("replacement_failed")


def test_the_log_is_no_longer_kept_for_a_new_domain_that_the_writes_outrun(replaying):
    replaying.execute(3)
    replaying.beat()
    assert replaying.recovery.needed_slot == 2
    replaying.execute(1)
    replaying.beat()
    assert replaying.recovery.needed_slot is None
    assert replaying.seen("replacement_failed") == [{"reason": replaying.recovery.status.last_failure}]
    assert "outran the snapshot of slot 2" in replaying.recovery.status.last_failure


def test_the_log_is_no_longer_kept_for_a_new_domain_that_is_replaced_itself(replaying):
    replaying.recovery.begin("another test")
    assert replaying.recovery.needed_slot is None


# -- failures ----------------------------------------------------------------------------------------------------


def test_a_replacement_is_given_up_after_three_failures(server):
    server.recovery.begin("a test")
    for _ in range(3):
        assert server.beat(STATE_MS)
        server.kill_fresh()
    reason = "the fresh domain has stopped"
    assert server.seen("replacement_retried") == [{"reason": reason, "attempt": attempt} for attempt in (1, 2)]
    assert server.seen("replacement_failed") == [{"reason": reason}]
    assert (server.recovery.status, server.beat(STATE_MS)) == (RecoveryStatus("", 0, 0, 0, 1, reason), [])


def test_a_replacement_that_is_needed_is_retried_for_ever_with_growing_pauses():
    server = Server(is_founder=False)
    for factor in (1, 2, 4, 8, 16, 32, 32):
        server.link_fresh()
        server.kill_fresh()
        assert not server.beat(factor * ELECTION_MS - 1)
        assert server.beat(1)
    assert not server.seen("replacement_failed")


def test_an_attempt_fails_with_its_transfer(server):
    server.recovery.begin("a test")
    server.link_fresh()
    server.fetch_manifest()
    server.beat(OFFER_TIMEOUT_MS + 1)
    server.pump()
    assert "no progress" in server.recovery.status.last_failure
    assert (server.reason, server.domains.fresh) == ("a test", None)


def test_an_attempt_fails_if_the_log_passes_the_loaded_snapshot(server):
    server.load()
    server.execute(2)
    server.cut(4)
    server.pump()
    assert "outran the snapshot of slot 2" in server.recovery.status.last_failure


@pytest.mark.parametrize("is_needed", [False, True])
def test_without_equal_offers_a_replacement_is_given_up_unless_it_is_needed(is_needed):
    server = Server(is_founder=not is_needed)
    server.recovery.begin("a test")
    server.link_fresh()
    server.beat(OFFER_TIMEOUT_MS)
    assert server.recovery.transfer
    server.beat(1)
    assert bool(server.recovery.transfer) == bool(server.reason) == is_needed


def test_a_replacement_is_given_up_at_once_if_all_states_differ(server):
    server.recovery.begin("a test")
    server.link_fresh()
    for peer in (0, 2, 3):
        server.recovery.transfer.on_offer(peer, StateOffer(2, bytes([peer]) * 32))
    server.beat()
    assert server.seen("replacement_failed") == [{"reason": "too few servers have offered equal snapshots"}]
