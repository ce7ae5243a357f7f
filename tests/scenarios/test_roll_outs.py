"""A roll-out replaces one domain at a time. If the new image deviates, it halts and the old image returns.

Source: SPARE §4.5.4; docs/internals/rules.md, M5.
"""

from collections.abc import Callable

import pytest

from agreement.changes import ServerLeft
from agreement.paxos.messages import Entry
from exec_wrapper.protocol.wire import Execute, Executed, FromWrapper, ToWrapper, WrapperHello
from replica_manager.core.cell.effects import RollOutRefused
from replica_manager.core.cell.entries import RepairPoint, RollOutBegun, SettleImage, Stopped, encode_entry
from replica_manager.core.cell.recoveries import LIGHTWEIGHT, RESILIENT
from replica_manager.core.cell.rollouts import Done, RollOut, RollStep, Waiting, plan_roll_out
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.execution.power import Power
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import DomainRecord, Role
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink
from tests.scenarios.recoveries import assert_renewed, recover, roles, stored
from tests.simulation.fake_domain import FakeDomain

OLD, NEW, NEWER = "shop-000000000001", "shop-000000000002", "shop-000000000003"
ACTIVE_0, PASSIVE_0, ACTIVE_1, PASSIVE_1 = map(DomainId, ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))
FRESH_0 = DomainId("s0.g3")
VOTES = 100
"""`proving_votes`, as it is by default."""


class Deviates(FakeDomain):
    """A wrong patch: after some requests, its replies differ."""

    right_replies = 0

    def receive(self, frame: ToWrapper) -> list[FromWrapper]:
        """Reply wrongly."""
        answers = super().receive(frame)
        if isinstance(frame, Execute) and len(self.executed) > self.right_replies:
            return [one._replace(reply=b"patched") if isinstance(one, Executed) else one for one in answers]
        return answers


class DeviatesLater(Deviates):
    """Deviates after more requests."""

    right_replies = 60


class Bench:
    """A cell whose domains run images, and a client that always writes."""

    def __init__(self, f: int = 1, *, is_repairing: bool = True) -> None:
        """The first domains have booted the old image."""
        self.programs: dict[str, Callable[[DomainId], FakeDomain | None]] = {}
        self.cell = LockstepCell(f, is_repairing=is_repairing)
        for core in self.cell.cores:
            for domain in core.feeds:
                core.note_image(domain, OLD)
                self.cell.images[domain] = OLD
        self.cell.fresh_domain = self._boot
        stored(self.cell)
        self.cell.pass_time(200)
        self.sink = RecordingSink()
        self.client = self.cell.open_client(0, self.sink)
        self.number = 0
        self.together_max = 0
        """Most domains on a new image at a time before it was proven anywhere."""

    @property
    def state(self) -> CellState:
        """As server 0 has it."""
        return self.cell.cores[0].cell

    def _boot(self, domain: DomainId) -> FakeDomain | None:
        return self.programs.get(self.cell.images[domain], FakeDomain)(domain)

    def roll(self, image: str = NEW, *servers: int, ms: int = 60_000) -> None:
        """Order a roll-out on some servers, or all, and let it continue under load until it has ended."""
        chosen = servers or range(len(self.cell.cores))
        self.cell.cores[0].order_roll_out(dict.fromkeys(chosen, image), 7)
        self.cell.settle()
        self.load(ms)

    def load(self, ms: int, *, until: Callable[[], bool] | None = None) -> None:
        """Write while time passes; each request is answered before the next one."""
        is_over = until or (lambda: self.state.roll_outs.current is None)
        for _ in range(ms // 50):
            if is_over():
                return
            self.write()
            self.cell.tick(50)
            self._count()
        assert until is None, "it did not come"

    def write(self) -> None:
        """Write once, and have it answered."""
        self.number += 1
        self.cell.submit(0, self.sink, self.client, self.number, b"append key-%03d +" % (self.number % 100))
        for _ in range(100):
            if len(self.sink.replies) == self.number:
                break
            self.cell.tick(50)
        assert len(self.sink.replies) == self.number, "a request was not answered"
        outcome, reply = self.sink.replies[-1][2:]
        assert outcome is Outcome.ANSWERED
        assert b"patched" not in reply

    def _count(self) -> None:
        current = self.state.roll_outs.current
        if current is None or current.halted:
            return
        present = [one for one in self.state.domains.values() if one.role is not Role.RETIRED]
        unproven = [
            one for one in present if one.server not in current.proved and one.image == current.targets.get(one.server)
        ]
        self.together_max = max(self.together_max, len(unproven))

    def images(self) -> dict[DomainId, str]:
        """Return the images of the current domains, according to the cell state."""
        return {domain: self.state.domains[domain].image for domain in roles(self.cell)}

    def kinds(self) -> list[str]:
        """Return the kinds of server 0's roll-out events, in order."""
        told = ("roll_out", "rolled_back", "image_proved")
        return [kind for server, kind, _ in self.cell.events if server == 0 and kind.startswith(told)]

    def outcome(self) -> tuple[str, str]:
        """Return the outcome of the newest roll-out, and why it was halted."""
        ended = self.state.roll_outs.ended[-1]
        return ended.outcome, ended.halted

    def assert_on(self, image: str) -> None:
        """Assert that all current and future domains use this image, and that redundancy is restored."""
        assert set(self.images().values()) == {image}
        assert set(self.state.roll_outs.settled.values()) == {image}
        assert_renewed(self.cell)
        digests = {core.cell.digest() for core in self.cell.cores}
        assert len(digests) == 1


# -- a patch that is right -------------------------------------------------------------------------------------------


def test_a_patched_image_replaces_every_domain_while_all_requests_are_answered() -> None:
    bench = Bench()
    bench.roll()
    assert bench.outcome() == ("complete", "")
    assert bench.kinds().count("roll_out_step_complete") == 4
    bench.assert_on(NEW)


def test_m5_only_one_domain_runs_an_unproven_image() -> None:
    """f+1 equal bugs would be a majority, so the passive replica on the same server keeps the old image."""
    bench = Bench()
    bench.roll()
    assert bench.together_max == 1


@pytest.mark.slow
def test_m5_with_two_faults_tolerated_too() -> None:
    bench = Bench(f=2)
    bench.roll(ms=200_000)
    assert bench.outcome() == ("complete", "")
    assert bench.together_max == 1
    assert set(bench.images().values()) == {NEW}


def test_an_image_is_settled_only_after_enough_correct_votes() -> None:
    """The next server follows after that; without requests it waits."""
    bench = Bench()
    bench.cell.cores[0].order_roll_out({0: NEW, 1: NEW}, 7)
    bench.cell.pass_time(60_000)
    current = bench.state.roll_outs.current
    assert current is not None
    assert (current.proving, current.proved) == (FRESH_0, [])
    assert list(bench.images().values()).count(NEW) == 1
    assert roles(bench.cell)[PASSIVE_0] is Role.PASSIVE
    bench.load(60_000)
    assert bench.outcome() == ("complete", "")
    votes = [data["votes"] for data in bench.cell.told("image_proved")]
    assert all(isinstance(count, int) and count >= VOTES for count in votes)


def test_only_the_servers_that_were_named_change() -> None:
    bench = Bench()
    bench.roll(NEW, 1)
    assert bench.outcome() == ("complete", "")
    assert {domain[1]: image for domain, image in bench.images().items()} == {"0": OLD, "1": NEW}
    assert bench.state.roll_outs.settled == {0: OLD, 1: NEW}


def test_the_domain_that_is_replaced_answers_until_its_successor_can() -> None:
    """The new one has no CPU time yet."""
    bench = Bench()
    bench.cell.cores[0].order_roll_out({0: NEW}, 7)
    bench.cell.settle()
    bench.load(20_000, until=lambda: bench.cell.holds_state(FRESH_0))
    bench.cell.pause(FRESH_0)
    bench.write()
    bench.load(5_000, until=lambda: roles(bench.cell)[FRESH_0] is Role.ACTIVE)
    for _ in range(5):
        bench.write()
    assert roles(bench.cell)[ACTIVE_0] is Role.ACTIVE
    bench.cell.proceed(FRESH_0)
    bench.load(60_000)
    assert ACTIVE_0 not in roles(bench.cell)


def test_fresh_domains_boot_the_settled_image_even_if_the_configuration_has_changed() -> None:
    """Approving or building an image changes nothing; a repair and a recovery boot the old one."""
    bench = Bench()
    bench.cell.cores[0].on_domain_gone(PASSIVE_0, "killed")
    bench.cell.pass_time(5_000)
    recover(bench.cell)
    assert {bench.cell.images[domain] for domain in roles(bench.cell)} == {OLD}


def test_the_first_recovery_after_a_change_of_image_compares_what_was_executed() -> None:
    """Also if it was to be a lightweight one."""
    bench = Bench()
    bench.roll()
    recover(bench.cell)
    recover(bench.cell)
    kinds = [data["recovery"] for server, kind, data in bench.cell.events if (server, kind) == (0, "recovery_complete")]
    assert kinds[0] == RESILIENT
    assert kinds[-1] == LIGHTWEIGHT or bench.state.recoveries.owes_comparison is False


def test_a_recovery_is_refused_during_a_roll_out() -> None:
    """It would move roles, and the new image with them."""
    bench = Bench()
    bench.cell.cores[0].order_roll_out({0: NEW}, 7)
    bench.cell.pass_time(20_000)
    bench.cell.cores[0].order_recovery(LIGHTWEIGHT, 9)
    bench.cell.settle()
    assert [data["token"] for data in bench.cell.told("recovery_refused")] == [9, 9]


@pytest.mark.parametrize(
    ("images", "objection"),
    [
        ({0: OLD, 1: OLD}, "every one of these servers runs that image already"),
        ({0: NEW, 5: NEW}, "server 5 is not in the cell"),
    ],
)
def test_an_impossible_roll_out_is_refused_with_a_reason(images: dict[int, str], objection: str) -> None:
    bench = Bench()
    bench.cell.cores[0].parts.roll_out.asked[7] = None
    bench.cell.cores[0].order_roll_out(images, 7)
    bench.cell.settle()
    assert bench.cell.cores[0].parts.roll_out.asked[7] == objection
    assert bench.state.roll_outs.current is None


def test_a_second_roll_out_is_refused_while_one_is_in_progress() -> None:
    bench = Bench()
    bench.cell.cores[0].order_roll_out({0: NEW}, 7)
    bench.cell.settle()
    bench.cell.cores[1].parts.roll_out.asked[8] = None
    bench.cell.cores[1].order_roll_out({0: NEWER}, 8)
    bench.cell.settle()
    assert bench.cell.cores[1].parts.roll_out.asked[8] == "roll-out 1 is under way"


def test_a_cell_whose_domains_are_run_by_a_command_has_nothing_to_roll_out() -> None:
    cell = stored()
    cell.pass_time(1_000)
    cell.cores[0].parts.roll_out.asked[7] = None
    cell.cores[0].order_roll_out({0: NEW}, 7)
    cell.settle()
    assert cell.cores[0].parts.roll_out.asked[7] == "server 0 has not told which image its domains run"


def test_a_baseline_without_passive_replicas_rolls_nothing_out() -> None:
    """No domain could take over from a wrong new image."""
    state = CellState(1, 10, mode="appbft")
    state.version = 2  # a stored log of version 1 may have such a roll-out
    for server in state.live_servers:
        order = Entry(server, 1, 1, encode_entry(SettleImage(server, OLD, 1)))
        apply(state, state.sequence + 1, order)
    asked = Entry(0, 1, 2, encode_entry(RollOutBegun(7, [(0, NEW)])))
    (refused,) = apply(state, state.sequence + 1, asked)
    assert isinstance(refused, RollOutRefused)
    assert refused.reason.startswith("without passive domains")


# -- a patch that is wrong -------------------------------------------------------------------------------------------


def test_an_image_that_deviates_is_halted_and_the_old_one_comes_back() -> None:
    """Its first wrong vote proves it faulty. The passive replica on the old image takes over, unnoticed by clients."""
    bench = Bench()
    bench.programs[NEW] = Deviates
    bench.roll()
    outcome, reason = bench.outcome()
    assert outcome == "rolled back"
    assert reason.startswith(f"{FRESH_0} became retired: convicted")
    assert "image_proved" not in bench.kinds()
    bench.load(20_000, until=lambda: len(roles(bench.cell)) == 4 and Role.STARTING not in roles(bench.cell).values())
    bench.cell.pass_time(10_000)
    bench.write()
    bench.assert_on(OLD)


def test_a_bad_image_is_not_booted_again_until_the_operator_orders_it() -> None:
    """The halt is agreed: repairs and recoveries boot the old image."""
    bench = Bench()
    bench.programs[NEW] = Deviates
    bench.roll()
    bench.cell.pass_time(20_000)
    recover(bench.cell)
    booted = [image for domain, image in bench.cell.images.items() if image == NEW]
    assert len(booted) == 1
    del bench.programs[NEW]
    bench.roll()
    assert bench.outcome() == ("complete", "")
    bench.assert_on(NEW)


def test_an_image_that_deviates_later_is_also_rolled_back_where_it_was_proven() -> None:
    """The image is settled on the first of three servers, and on trial on the second."""
    bench = Bench(f=2)
    broken = False

    def program(domain: DomainId) -> FakeDomain:
        return DeviatesLater(domain) if broken else FakeDomain(domain)

    bench.programs[NEW] = program
    bench.cell.cores[0].order_roll_out({0: NEW, 1: NEW}, 7)
    bench.cell.settle()
    bench.load(60_000, until=lambda: bench.state.roll_outs.settled[0] == NEW)
    broken = True
    bench.load(120_000)
    outcome, reason = bench.outcome()
    assert outcome == "rolled back"
    assert "convicted" in reason
    bench.load(30_000, until=lambda: set(bench.images().values()) == {OLD})
    assert set(bench.state.roll_outs.settled.values()) == {OLD}


def test_an_image_that_cannot_be_booted_is_halted_at_once() -> None:
    bench = Bench()
    bench.programs[NEW] = lambda _domain: None
    bench.roll()
    assert bench.outcome()[0] == "rolled back"
    assert f"{FRESH_0} on {NEW}: it could not be booted" in bench.outcome()[1]
    bench.assert_on(OLD)


def test_an_image_that_is_silent_is_halted() -> None:
    """Suspicion is enough: it has proven nothing yet."""
    bench = Bench()
    bench.cell.cores[0].order_roll_out({0: NEW, 1: NEW}, 7)
    bench.cell.settle()
    bench.load(20_000, until=lambda: roles(bench.cell).get(FRESH_0) is Role.ACTIVE)
    bench.load(5_000, until=lambda: bench.state.recoveries.current is None)
    bench.cell.muted.add(FRESH_0)
    bench.load(60_000)
    assert bench.outcome()[0] == "rolled back"
    assert f"{FRESH_0} is suspected" in bench.outcome()[1]
    bench.load(60_000, until=lambda: FRESH_0 not in roles(bench.cell))


def test_an_image_that_crashes_is_halted() -> None:
    bench = Bench()
    bench.cell.cores[0].order_roll_out({0: NEW, 1: NEW}, 7)
    bench.cell.settle()
    bench.load(20_000, until=lambda: roles(bench.cell).get(FRESH_0) is Role.ACTIVE)
    bench.cell.cores[0].on_domain_gone(FRESH_0, "killed")
    bench.load(60_000)
    assert bench.outcome()[0] == "rolled back"
    bench.cell.pass_time(10_000)
    bench.write()
    bench.assert_on(OLD)


@pytest.mark.parametrize("moment", ["booting", "booted", "filled", "switched", "proving", "passive", "second"])
def test_an_operator_can_halt_a_roll_out_at_any_moment(moment: str) -> None:
    """Domains that are booting the new image are retired, and those that run it are replaced."""
    bench = Bench()
    bench.cell.is_boot_slow = moment == "booting"
    bench.cell.cores[0].order_roll_out({0: NEW, 1: NEW}, 7)
    bench.cell.settle()

    def is_there() -> bool:
        state, recovery = bench.state, bench.state.recoveries.current
        current = state.roll_outs.current
        assert current is not None
        return {
            "booting": bool(bench.cell.booting),
            "booted": recovery is not None and bool(recovery.fresh),
            "filled": recovery is not None and any(one.is_filled for one in recovery.renewals),
            "switched": roles(bench.cell).get(FRESH_0) is Role.ACTIVE,
            "proving": recovery is None and bool(current.proving),
            "passive": recovery is not None and recovery.place is Role.PASSIVE,
            "second": recovery is not None and recovery.renewals[0].server == 1,
        }[moment]

    bench.load(60_000, until=is_there)
    bench.cell.cores[1].halt_roll_out("the operator has doubts")
    bench.cell.settle()
    bench.cell.finish_boots()
    bench.load(60_000)
    assert bench.outcome() == ("rolled back", "the operator has doubts")
    bench.load(20_000, until=lambda: len(bench.images()) == 4)
    bench.assert_on(OLD)


def test_a_roll_back_whose_old_image_is_gone_ends_with_a_reason() -> None:
    bench = Bench()
    bench.cell.cores[0].order_roll_out({0: NEW, 1: NEW}, 7)
    bench.cell.settle()
    bench.load(60_000, until=lambda: bench.state.roll_outs.settled[0] == NEW)
    bench.programs[OLD] = lambda _domain: None
    bench.cell.cores[1].halt_roll_out("the operator has doubts")
    bench.load(400_000)
    assert bench.outcome()[0] == "incomplete"
    assert set(bench.state.roll_outs.ended[-1].left_out) == {0}
    assert len(bench.cell.told("roll_out_incomplete")) == 2


# -- servers that come and go ----------------------------------------------------------------------------------------


def test_a_server_that_leaves_is_left_out_and_the_image_is_not_to_blame() -> None:
    bench = Bench(f=2)
    bench.cell.cores[0].order_roll_out({1: NEW, 2: NEW}, 7)
    bench.cell.settle()
    bench.load(60_000, until=lambda: bool(bench.state.roll_outs.current and bench.state.roll_outs.current.proving))
    bench.cell.order_change(ServerLeft(1, True))
    bench.load(120_000)
    assert bench.outcome() == ("incomplete", "")
    assert bench.state.roll_outs.ended[-1].left_out == {1: "it left the cell"}
    assert bench.state.roll_outs.settled == {0: OLD, 1: OLD, 2: NEW}


def test_an_unproven_image_never_answers_alone() -> None:
    """The other server has left, and one vote is enough: the passive replica, on the old image, takes over at once."""
    bench = Bench()
    bench.cell.cores[0].order_roll_out({0: NEW}, 7)
    bench.cell.settle()
    bench.load(60_000, until=lambda: bool(bench.state.roll_outs.current and bench.state.roll_outs.current.proving))
    bench.load(5_000, until=lambda: bench.state.recoveries.current is None)
    bench.cell.order_change(ServerLeft(1, True))
    assert bench.state.threshold == 1
    assert not bench.state.is_counted(FRESH_0)
    assert {domain: role for domain, role in roles(bench.cell).items() if role is Role.ACTIVE} == {
        PASSIVE_0: Role.ACTIVE
    }
    bench.load(60_000)
    assert bench.outcome()[0] == "rolled back"
    assert "a server left" in bench.outcome()[1]
    assert NEW not in bench.images().values()


@pytest.mark.parametrize("is_fenced", [True, False])
@pytest.mark.parametrize("moment", ["booted", "filled", "switched"])
def test_an_image_that_is_about_to_prove_itself_does_not_serve_when_a_server_leaves(
    moment: str, is_fenced: bool
) -> None:
    """Also if the two votes that are needed then can only come from this server: it is replaced as soon as can be."""
    bench = Bench()
    bench.cell.cores[0].order_roll_out({0: NEW}, 7)
    bench.cell.settle()

    def is_there() -> bool:
        recovery = bench.state.recoveries.current
        return {
            "booted": recovery is not None and bool(recovery.fresh),
            "filled": recovery is not None and any(one.is_filled for one in recovery.renewals),
            "switched": roles(bench.cell).get(FRESH_0) is Role.ACTIVE,
        }[moment]

    bench.load(60_000, until=is_there)
    bench.cell.order_change(ServerLeft(1, is_fenced))
    bench.load(90_000)
    assert bench.outcome()[0] == "rolled back"
    bench.load(30_000, until=lambda: FRESH_0 not in roles(bench.cell))
    assert NEW not in bench.images().values()


def test_a_domain_that_waits_to_be_replaced_by_an_unproven_one_does_not_count_as_staying() -> None:
    """Its retirement was ordered when a server left, so only one of two domains would have remained (seed 741349)."""
    bench = Bench()
    bench.cell.cores[0].order_roll_out({0: NEW}, 7)
    bench.cell.settle()
    bench.load(60_000, until=lambda: roles(bench.cell).get(FRESH_0) is Role.ACTIVE or is_switching(bench))
    current = bench.state.recoveries.current
    assert current is not None
    (leaving,) = current.leaving
    bench.cell.order.append(ServerLeft(1, False))
    bench.cell.order_entry(Stopped(leaving, f"replaced by {FRESH_0}", bench.state.sequence))
    serving = [domain for domain, role in roles(bench.cell).items() if role in (Role.ACTIVE, Role.PASSIVE)]
    assert len(serving) >= bench.state.threshold == 2


def is_switching(bench: Bench) -> bool:
    current = bench.state.recoveries.current
    return current is not None and bool(current.leaving)


def test_a_domain_that_reads_only_old_formats_is_not_sent_a_newer_one() -> None:
    """Its snapshot was being ordered when the roll-out ended and the format was raised (seed 742668)."""
    cell = LockstepCell()
    state = cell.cores[0].cell
    for core in cell.cores:
        core.cell.roll_outs.state_format = 2
    for domain in cell.domains.values():
        domain.newest_format = 2
    cell.order_entry(RepairPoint([FRESH_0], 0, state.sequence, OLD, 1))
    assert state.state_point is None
    assert FRESH_0 not in state.domains
    cell.order_entry(RepairPoint([FRESH_0], 0, state.sequence, NEW, 2))
    assert FRESH_0 in state.domains


def test_a_server_that_was_away_is_rolled_back_too() -> None:
    """It left on its new image, which was proven there, and came again with it before the roll-out was halted."""
    roll_out = RollOut(1, 7, 5, {0: NEW, 1: NEW}, {0: OLD, 1: OLD}, proved=[1])
    roll_out.leave_out(1, "it left the cell")
    records = [
        DomainRecord(ACTIVE_0, Role.ACTIVE, True, "", image=OLD),
        DomainRecord(PASSIVE_0, Role.PASSIVE, True, "", image=OLD),
        DomainRecord(ACTIVE_1, Role.ACTIVE, True, "", image=NEW),
        DomainRecord(PASSIVE_1, Role.PASSIVE, True, "", image=NEW),
    ]
    assert plan_roll_out(roll_out, records, (0, 1), 1) == RollStep(0, Role.ACTIVE, NEW)
    roll_out.turn_back("doubts")
    assert plan_roll_out(roll_out, records, (0, 1), 1) == RollStep(1, Role.ACTIVE, OLD)


def test_a_roll_back_waits_for_a_server_that_joins_on_the_new_image() -> None:
    """It may be named with that image a moment after the roll-out was halted (seed 551)."""
    roll_out = RollOut(1, 7, 5, {0: NEW}, {0: OLD}, proved=[0])
    roll_out.turn_back("doubts")
    coming = DomainRecord(ACTIVE_0, Role.STARTING, True, "", image=NEW)
    others = [
        DomainRecord(ACTIVE_1, Role.ACTIVE, True, "", image=OLD),
        DomainRecord(PASSIVE_1, Role.PASSIVE, True, "", image=OLD),
    ]
    assert isinstance(plan_roll_out(roll_out, [coming, *others], (1,), 0), Waiting)
    assert isinstance(plan_roll_out(roll_out, [coming, *others], (1,), 0, awaits_coming=False), Done)
    asleep = DomainRecord(PASSIVE_0, Role.PASSIVE, True, "", image=OLD)
    there = [coming._replace(role=Role.ACTIVE), asleep, *others]
    assert plan_roll_out(roll_out, there, (0, 1), 1) == RollStep(0, Role.ACTIVE, OLD)
    gone = coming._replace(role=Role.RETIRED)
    assert isinstance(plan_roll_out(roll_out, [gone, *others], (1,), 0), Done)


def test_a_roll_out_ends_only_when_no_domain_is_booting_the_old_image() -> None:
    """Its boot began before the new image was proven. It is replaced once it is passive (seed 721833)."""
    roll_out = RollOut(1, 7, 5, {0: NEW}, {0: OLD}, proved=[0])
    active = DomainRecord(ACTIVE_0, Role.ACTIVE, True, "", image=NEW)
    coming = DomainRecord(PASSIVE_0, Role.STARTING, True, "", image=OLD)
    other = DomainRecord(PASSIVE_1, Role.PASSIVE, True, "", image=OLD)
    assert isinstance(plan_roll_out(roll_out, [active, coming, other], (0, 1), 1), Waiting)
    assert isinstance(plan_roll_out(roll_out, [active, coming, other], (0, 1), 1, awaits_coming=False), Done)
    asleep = coming._replace(role=Role.PASSIVE)
    assert plan_roll_out(roll_out, [active, asleep, other], (0, 1), 1) == RollStep(0, Role.PASSIVE, NEW)
    renewed = asleep._replace(image=NEW)
    assert isinstance(plan_roll_out(roll_out, [active, renewed, other], (0, 1), 1), Done)


def test_where_repairs_wait_for_the_next_recovery_a_roll_out_waits_for_it_too() -> None:
    """A recovery is refused while the image proves itself, and allowed when a passive replica is missing."""
    bench = Bench(is_repairing=False)
    bench.cell.cores[0].order_roll_out({0: NEW, 1: NEW}, 7)
    bench.cell.settle()
    bench.load(60_000, until=lambda: bench.state.roll_outs.settled[0] == NEW)
    bench.load(60_000, until=lambda: bench.state.recoveries.current is None)
    bench.cell.cores[1].on_domain_gone(PASSIVE_1, "killed")
    bench.load(20_000, until=lambda: bench.cell.cores[0].parts.roll_out.describe().startswith("waiting: server 1"))
    recover(bench.cell)
    bench.load(120_000)
    assert bench.outcome() == ("complete", "")
    bench.assert_on(NEW)


def test_a_roll_out_waits_while_no_fault_is_tolerated() -> None:
    bench = Bench()
    bench.cell.order_change(ServerLeft(1, True))
    bench.cell.cores[0].order_roll_out({0: NEW}, 7)
    bench.cell.pass_time(20_000)
    assert bench.cell.cores[0].parts.roll_out.describe() == "waiting: a server is away, and no fault is tolerated"
    assert set(bench.images().values()) == {OLD}


def test_a_server_with_two_active_domains_changes_both() -> None:
    """As many are wanted while a server that left may still run: one proves the image, then the other one follows."""
    bench = Bench(f=2)
    bench.cell.order_change(ServerLeft(2, False))
    bench.load(20_000, until=lambda: list(roles(bench.cell).values()).count(Role.ACTIVE) == 3)
    bench.roll(NEW, 0, 1, ms=200_000)
    assert bench.outcome() == ("complete", "")
    present = {domain: image for domain, image in bench.images().items() if not domain.startswith("s2")}
    assert set(present.values()) == {NEW}
    assert bench.together_max == 1


def test_the_state_of_a_roll_out_survives_a_snapshot_of_the_cell() -> None:
    """At every position of a roll-out that is halted: a server that reads on from there decides alike."""
    bench = Bench()
    bench.programs[NEW] = DeviatesLater
    bench.roll()
    cell = CellState(1, bench.state.clients.entries_max)
    for sequence, agreed in enumerate(bench.cell.agreed, start=1):
        apply(cell, sequence, agreed)
        if cell.roll_outs.current is not None:
            copied = CellState.decode(cell.encode())
            assert copied.encode() == cell.encode()
            cell = copied
    assert cell.roll_outs.rows() == bench.state.roll_outs.rows()


# -- another state format --------------------------------------------------------------------------------------------


class WithStock(FakeDomain):
    """The next version of the service. It has a new state format, and still reads and writes the old one."""

    newest_format = 2


class OfTheFuture(FakeDomain):
    """Its states are in another format, and it claims to read the former ones."""

    newest_format = 9


def formats(bench: Bench) -> list[object]:
    """Return the distinct formats of the snapshots that were sent."""
    found = [data["state_format"] for server, kind, data in bench.cell.events if server == 0 and "state_format" in data]
    return list(dict.fromkeys(found))


def test_snapshots_use_the_old_format_until_every_domain_reads_the_new_one() -> None:
    """Digests of two formats would never be equal, so all donors are asked for the same format."""
    bench = Bench()
    bench.programs[NEW] = WithStock
    bench.roll()
    assert bench.outcome() == ("complete", "")
    assert bench.state.roll_outs.state_format == 2
    assert [data["state_format"] for data in bench.cell.told("state_format_raised")] == [2, 2]
    recover(bench.cell)
    assert not [data for data in bench.cell.told("role_changed") if str(data["reason"]).startswith("convicted")]
    assert formats(bench) == [1, 2]
    bench.assert_on(NEW)


def test_the_format_stays_while_a_server_still_runs_the_former_image() -> None:
    bench = Bench()
    bench.programs[NEW] = WithStock
    bench.roll(NEW, 0)
    assert bench.state.roll_outs.state_format == 1
    bench.roll(NEW, 1)
    assert bench.state.roll_outs.state_format == 2
    bench.assert_on(NEW)


def test_a_roll_back_changes_no_format() -> None:
    bench = Bench()

    class Wrong(WithStock, DeviatesLater):
        pass

    bench.programs[NEW] = Wrong
    bench.roll()
    assert bench.outcome()[0] == "rolled back"
    assert bench.state.roll_outs.state_format == 1


def test_an_image_that_is_older_than_the_format_of_the_cell_is_refused() -> None:
    """Its domains could neither load nor compare snapshots, so the roll-out is halted before that."""
    bench = Bench()
    bench.programs[NEW] = WithStock
    bench.roll()
    bench.roll(OLD)
    assert bench.outcome()[0] == "rolled back"
    assert "gives states in format 1 at most, those of this cell are in 2" in bench.outcome()[1]
    bench.assert_on(NEW)


def test_a_new_cell_of_a_service_in_its_second_format_uses_that() -> None:
    cell = LockstepCell()
    for core in cell.cores:
        for domain, feed in core.feeds.items():
            assert feed.power is not Power.GONE
            feed.state_format = 2
            cell.domains[domain].newest_format = 2
            core.note_image(domain, NEW)
    cell.pass_time(1_000)
    assert cell.cores[0].cell.roll_outs.state_format == 2
    stored(cell)
    recover(cell)
    assert_renewed(cell)


def test_a_hello_lists_the_state_formats_that_a_domain_reads() -> None:
    hello = WithStock("s0.g3").hello()
    assert isinstance(hello, WrapperHello)
    assert hello.state_format == 2
