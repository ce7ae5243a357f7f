"""One server's part in a roll-out: what it counts, orders, and orders again.

Whole cells in `tests/scenarios/test_roll_outs.py` show that it ends well.
"""

import pytest

from exec_wrapper.protocol.operator_requests import JOB, RUN, SERVER, OperatorRequest
from exec_wrapper.protocol.wire import GATEWAY_PREFIX
from replica_manager.core.cell.effects import (
    ImageProved,
    ImageSettled,
    RollOutBegan,
    RollOutEnded,
    RollOutHalted,
    RollOutRefused,
    StateFormatRaised,
)
from replica_manager.core.cell.entries import (
    CellEntry,
    HaltRollOut,
    ProveImage,
    RecoveryBegun,
    RollOutBegun,
    SettleImage,
    decode_entry,
)
from replica_manager.core.cell.recoveries import RESILIENT
from replica_manager.core.cell.restarting import Restarting
from replica_manager.core.cell.rollouts import COMPLETE, INCOMPLETE, ROLLED_BACK, RollOut
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.output import CoreOutput
from replica_manager.core.recovery.rollout import ORDER_AGAIN_MS, Proof, RollOutDriver, RollOutEffect
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.roles import Role

A0, P0 = DomainId("s0.g1"), DomainId("s0.g2")
RIGHT, WRONG = b"r" * 32, b"w" * 32
FEED = FeedSettings(10, 10_000, 1000, 5_000, False)
NOW_MS, PROVING_VOTES = 20_000, 3
OLD, NEW = "image-1", "image-2"


def log_of(*votes: tuple[bytes | None, bytes | None], payload: bytes = b"p") -> RequestLog:
    """A log of numbers with what is stable and what the domain voted."""
    requests = RequestLog()
    for sequence, (stable, vote) in enumerate(votes, 1):
        record = RequestRecord(sequence, ClientId(bytes(24)), 1, 1, bytes(32), payload)
        record.stable_digest = stable
        if vote is not None:
            record.votes[A0] = vote
        requests.append(sequence, record)
    return requests


# -- the proof -----------------------------------------------------------------------------------------------------


def test_votes_that_became_stable_are_counted_once_each() -> None:
    requests = log_of(*[(RIGHT, RIGHT)] * 5)
    proof = Proof(A0, 2)
    proof.count(requests, 3)
    assert proof.votes == 2
    proof.count(requests, 3)
    proof.count(requests, 1)
    assert proof.votes == 2
    proof.count(requests, 5)
    assert proof.votes == 4


@pytest.mark.parametrize("payload", [GATEWAY_PREFIX + b"list", OperatorRequest(JOB, SERVER, [RUN]).encode()])
def test_the_polls_of_a_gateway_and_the_runs_of_the_managers_prove_no_image(payload: bytes) -> None:
    requests, proof = log_of((RIGHT, RIGHT), payload=payload), Proof(A0, 1)
    requests.forget_values_through(1)
    proof.count(requests, 1)
    assert proof.votes == 0


@pytest.mark.parametrize(("stable", "vote"), [(None, None), (None, RIGHT), (RIGHT, None), (RIGHT, WRONG)])
def test_only_own_votes_that_became_stable_prove_an_image(stable: bytes | None, vote: bytes | None) -> None:
    """A request that the domain received as an update is no vote."""
    proof = Proof(A0, 1)
    proof.count(log_of((stable, vote)), 1)
    assert proof.votes == 0


# -- one server ----------------------------------------------------------------------------------------------------


class Bench:
    """One server of a cell with two, whose domains all run the old image."""

    def __init__(self, server: int = 0) -> None:
        self.cell = CellState(1, 100)
        self.requests = log_of(*[(RIGHT, RIGHT)] * 5)
        self.buffer = UpdateBuffer(5)
        self.feeds: dict[DomainId, Feed] = {}
        self.booted: dict[DomainId, str] = {}
        for record in self.cell.domains_of(server):
            feed = self.feeds[record.domain] = Feed(record.domain, record.role, FEED, 10)
            feed.on_linked(6, 5)
            feed.state_format = 1
            self.booted[record.domain] = OLD
        self.dissenters: set[DomainId] = set()
        self.driver = RollOutDriver(
            server, PROVING_VOTES, self.cell, self.feeds, self.requests, self.buffer, self.booted, self.dissenters
        )
        self.output = CoreOutput()

    def begin(self) -> RollOut:
        """A roll-out to this server is under way."""
        self.cell.roll_outs.settled = {0: OLD, 1: OLD}
        for record in list(self.cell.domains.values()):
            self.cell.table.note_image(record, OLD, 1)
        return self.cell.roll_outs.begin(5, {0: NEW}, 1)

    def prove(self) -> RollOut:
        """The active domain is on the new image, and has to prove it."""
        current = self.begin()
        current.proving = A0
        return current

    def tick(self, now_ms: int = NOW_MS) -> list[CellEntry]:
        self.driver.on_timer(now_ms, self.output)
        found = [decode_entry(proposal) for proposal in self.output.proposals]
        self.output.proposals.clear()
        return found


def test_a_server_whose_domains_all_run_one_image_says_so_until_it_is_settled() -> None:
    bench = Bench()
    assert bench.tick() == [SettleImage(0, OLD, 1)]
    assert bench.tick(NOW_MS + 1_999) == []
    assert bench.tick(NOW_MS + 2_000) == [SettleImage(0, OLD, 1)], "that one was lost"
    bench.cell.roll_outs.settled[0] = OLD
    assert bench.tick(NOW_MS + 2 * ORDER_AGAIN_MS) == []


@pytest.mark.parametrize("why", ["different", "unknown", "not there", "says nothing"])
def test_no_image_is_reported_before_all_domains_have_sent_their_format(why: str) -> None:
    bench = Bench()
    if why == "different":
        bench.booted[P0] = "image-2"
    elif why == "unknown":
        bench.booted.clear()
    elif why == "not there":
        del bench.feeds[P0]
    else:
        bench.feeds[P0].state_format = 0
    assert bench.tick() == []


def test_a_server_reports_the_oldest_format_of_its_domains_that_are_not_retired() -> None:
    bench = Bench()
    bench.feeds[P0].state_format = 3
    assert bench.tick() == [SettleImage(0, OLD, 1)]
    bench.cell.table.change(bench.cell.domains[A0], Role.RETIRED, "killed", 1)
    assert bench.tick(NOW_MS + ORDER_AGAIN_MS) == [SettleImage(0, OLD, 3)]


def test_an_operator_begins_and_halts_it() -> None:
    bench = Bench()
    bench.driver.order({1: "image-2", 0: "image-3"}, 7, bench.output)
    bench.driver.halt("too early", bench.output)
    assert [decode_entry(one) for one in bench.output.proposals] == [RollOutBegun(7, [(0, "image-3"), (1, "image-2")])]
    assert bench.driver.describe() == ""
    bench.output.proposals.clear()
    current = bench.begin()
    bench.driver.halt("too late", bench.output)
    assert [decode_entry(one) for one in bench.output.proposals] == [HaltRollOut(current.number, "too late")]


def test_the_lowest_live_server_orders_the_next_step_and_again_if_that_is_lost() -> None:
    bench = Bench()
    bench.begin()
    step = RecoveryBegun(RESILIENT, 1, 0, 0, "active", NEW)
    assert bench.tick() == [step]
    assert bench.tick(NOW_MS + ORDER_AGAIN_MS - 1) == []
    assert bench.tick(NOW_MS + ORDER_AGAIN_MS) == [step]
    other = Bench(server=1)
    other.begin()
    assert other.tick() == []


def test_no_step_is_ordered_while_a_recovery_is_under_way_or_the_cell_restarts() -> None:
    bench = Bench()
    bench.begin()
    bench.cell.recoveries.begin(RESILIENT, 0, (0, 1), 1)
    assert bench.tick() == []
    bench.cell.recoveries.current = None
    bench.cell.restarting = Restarting(1, [A0])
    assert bench.tick() == []
    bench.cell.restarting = None
    assert len(bench.tick()) == 1


def test_so_many_votes_as_are_wanted_prove_the_image() -> None:
    bench = Bench()
    current = bench.prove()
    bench.feeds[A0].confirmed = PROVING_VOTES - 1
    assert bench.tick() == []
    bench.feeds[A0].confirmed = PROVING_VOTES
    proof = ProveImage(A0, current.number, PROVING_VOTES)
    assert bench.tick() == [proof]
    assert bench.tick(NOW_MS + ORDER_AGAIN_MS - 1) == []
    assert bench.tick(NOW_MS + ORDER_AGAIN_MS) == [proof], "that one was lost"


def test_an_image_is_not_proved_while_the_domain_that_was_replaced_is_still_there() -> None:
    """Its votes may be the ones that decide."""
    bench = Bench()
    current = bench.prove()
    bench.cell.recoveries.begin_step(0, Role.ACTIVE, NEW, 1)
    assert bench.tick() == []
    bench.cell.recoveries.current = None
    assert bench.tick() == [ProveImage(A0, current.number, 5)]


def test_of_an_image_that_is_proved_nothing_more_is_counted() -> None:
    bench = Bench()
    current = bench.prove()
    bench.tick()
    assert bench.driver.proof is not None
    current.proving = ""
    bench.tick()
    assert bench.driver.proof is None


def test_votes_of_one_domain_do_not_prove_the_image_of_another() -> None:
    bench = Bench()
    current = bench.prove()
    assert len(bench.tick()) == 1
    current.proving = P0
    assert bench.tick(NOW_MS + ORDER_AGAIN_MS) == []
    assert bench.driver.proof is not None
    assert (bench.driver.proof.domain, bench.driver.proof.votes) == (P0, 0)


def test_the_operator_learns_the_number_of_the_roll_out_or_the_objection() -> None:
    bench = Bench()
    bench.driver.asked |= {5: None, 6: None}
    bench.driver.on_effect(RollOutBegan(3, 5, ((0, NEW),)), bench.output)
    bench.driver.on_effect(RollOutRefused(6, "the cell restarts"), bench.output)
    bench.driver.on_effect(RollOutRefused(7, "of another server"), bench.output)
    assert bench.driver.asked == {5: 3, 6: "the cell restarts"}


@pytest.mark.parametrize(
    ("effect", "kind", "said"),
    [
        (ImageSettled(0, NEW), "image_settled", {"server": 0, "image": NEW}),
        (RollOutBegan(3, 5, ((0, NEW),)), "roll_out_began", {"number": 3, "images": {"0": NEW}}),
        (RollOutRefused(5, "the cell restarts"), "roll_out_refused", {"reason": "the cell restarts"}),
        (ImageProved(3, 0, A0, NEW, 100), "image_proved", {"domain": A0, "votes": 100}),
        (RollOutHalted(3, "late"), "roll_out_halted", {"reason": "late"}),
        (RollOutEnded(3, 5, COMPLETE, "", ()), "roll_out_complete", {"left_out": {}}),
        (RollOutEnded(3, 5, ROLLED_BACK, "late", ()), "rolled_back", {"halted": "late"}),
        (RollOutEnded(3, 5, INCOMPLETE, "", ((1, "it left"),)), "roll_out_incomplete", {"left_out": {"1": "it left"}}),
        (StateFormatRaised(2, 1), "state_format_raised", {"state_format": 2, "former": 1}),
    ],
)
def test_the_effects_of_image_entries_are_reported(effect: RollOutEffect, kind: str, said: dict[str, object]) -> None:
    bench = Bench()
    bench.cell.sequence = 9
    bench.driver.on_effect(effect, bench.output)
    (event,) = bench.output.events
    assert event.kind == kind
    assert event.data.items() >= {"sequence": 9, **said}.items()


def test_the_current_step_of_a_roll_out_is_described() -> None:
    bench = Bench()
    current = bench.begin()
    assert bench.driver.describe() == "server 0: its active domain is next"
    bench.cell.recoveries.begin_step(0, Role.ACTIVE, NEW, 1)
    assert bench.driver.describe() == "server 0: replacing the active domain with one on image-2, booting"
    bench.cell.recoveries.current = None
    current.proving = A0
    assert bench.driver.describe() == "server 0: s0.g1 is proving the image"
    current.proving = ""
    bench.cell.table.change(bench.cell.domains[P0], Role.RETIRED, "killed", 1)
    assert bench.driver.describe() == "waiting: server 0 has no clean passive domain"
    current.leave_out(0, "late")
    assert bench.driver.describe() == "finishing"


def test_a_domain_that_was_outvoted_proves_no_image() -> None:
    bench = Bench()
    bench.prove()
    bench.dissenters.add(A0)
    assert not any(isinstance(entry, ProveImage) for entry in bench.tick())


def test_only_the_server_of_the_proving_domain_counts_its_votes() -> None:
    bench = Bench(server=1)
    bench.prove()
    assert (bench.tick(), bench.driver.proof) == ([], None)
