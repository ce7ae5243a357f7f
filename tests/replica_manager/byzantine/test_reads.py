"""Unordered reads, with real cores at both ends (rules F1 to F5)."""

import sys
from typing import Any

import pytest

from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import Checkpoint, Commit, Fetched, LastVotes, Reconfigure
from exec_wrapper.protocol.operator_requests import PREFIX
from replica_manager.byzantine.client_messages import (
    BATCH_READS_MAX,
    LONG_READ_BYTES_MAX,
    OPEN_READS_MAX,
    READ_BYTES_MAX,
    ReadOffer,
    ReadResults,
    vote_of,
)
from replica_manager.byzantine.domains import STEADY_FACTOR
from replica_manager.byzantine.reads import MESSAGE_BYTES
from replica_manager.byzantine.settings import Application
from replica_manager.byzantine.settlement import ResultVote
from replica_manager.client.voting_core import Decided, Noted, VotingSettings
from replica_manager.client.voting_reads import GATHER_MS
from replica_manager.protocol.requests import Outcome
from tests.agreement.pbft.fake_signer import key_of
from tests.replica_manager.byzantine import best_effort_cell
from tests.replica_manager.byzantine.lockstep import TICK_MS, Domain
from tests.replica_manager.byzantine.reading_cell import ReadingCell, ReadingDomain


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_a_read_costs_no_slot_and_only_a_quorum_executes_it(mode: str) -> None:
    cell = ReadingCell(mode)
    cell.sent.clear()
    assert cell.read() == cell.read() == (b"old", True)
    assert (len(cell.asked), cell.sent) == (3, [])
    assert cell[3].domain.is_suspended == (mode == "rebft")


@pytest.mark.parametrize(("silent", "is_unordered"), [((3, 4), True), ((0, 4), False)])
def test_the_quorum_of_a_read_goes_by_weight(silent: tuple[int, ...], is_unordered: bool) -> None:
    cell = ReadingCell("pbft", (2, 2, 1, 1, 1))
    for server in silent:
        cell.client.on_lost(server, 0)
    assert cell.read() == (b"old", is_unordered)


def test_a_busy_client_gathers_reads_but_only_briefly() -> None:
    client, sizes = ReadingCell().client, {}
    for token in range(21):
        now_ms = GATHER_MS if token == 20 else 0
        client.submit(token, b"get a", now_ms)
        sizes |= {reads.random: len(reads.payloads) for _, reads in client.take_output(now_ms)}
        assert token != 19 or client.next_timer_ms == GATHER_MS
    assert list(sizes.values()) == [1, 1, 1, 1, 1, 2, 4, 8, 2]


@pytest.mark.parametrize("restarts", [False, True])
def test_a_server_waits_for_a_slot_that_it_has_voted_to_commit(restarts: bool) -> None:
    cell = ReadingCell()
    cell.lose(Commit | Fetched)
    cell.call(b"set a new", client="bob")
    if restarts:
        cell[3].start()
        cell.run(4 * TICK_MS)
    assert cell.ask(3) == []
    cell[3].core.receive(0, cell[0].core.replica.context.history.decided(2), cell.now_ms)
    cell.settle()
    assert cell.said() == [[b"new"]]


def test_reads_that_wait_for_a_slot_are_bounded_in_number_and_time() -> None:
    cell = ReadingCell()
    cell.lose(Commit | Fetched)
    cell.call(b"set a new", client="bob")
    count = OPEN_READS_MAX // BATCH_READS_MAX
    assert not any(cell.ask(3, payloads=(b"get a",) * BATCH_READS_MAX) for _ in range(count))
    assert (cell.ask(3), cell.ask(3, "bob")) == (["refused"], [])
    cell.run(cell.settings.agreement.stall_ms)
    assert cell.said() == ["refused"] * (count + 1)


def test_a_server_that_may_have_forgotten_votes_refuses() -> None:
    cell = ReadingCell()
    cell.lose(LastVotes)
    cell[3].start()
    cell.settle()
    cell[2].signer.bar(key_of(2))
    assert [cell.ask(server) for server in (1, 2, 3)] == [[[b"old"]], ["refused"], ["refused"]]


def test_a_server_refuses_from_the_last_slot_of_the_readers_epoch_on() -> None:
    cell = ReadingCell()
    cell.lose(Checkpoint, at=(0, 1, 2, 3))
    cell.call(client=OPERATOR, command=Reconfigure(cell.first.successor()))
    assert (cell[3].core.status().epoch, cell.ask(3)) == (0, ["refused"])
    cell.lose()
    cell.run_until(lambda: cell[3].core.status().epoch == 1)
    assert (cell.ask(3), cell.ask(3, epoch=1)) == (["refused"], [[b"old"]])


def test_a_read_shows_a_write_only_once_its_slot_is_in_the_log() -> None:
    cell = ReadingCell()
    cell[3].is_disk_slow = True
    cell.call(b"set a new", client="bob")
    assert (cell[3].domain.rows[b"a"], cell.ask(3)) == (b"new", [])
    cell[3].is_disk_slow = False
    cell.settle()
    assert cell.said() == [[b"new"]]


def test_a_read_waits_for_tentative_writes_and_precedes_later_ones() -> None:
    class Rewinding(best_effort_cell.Domain):
        read_prefixes = (b"get ",)

    cell = ReadingCell(application=Application(is_best_effort=True), domain_type=Rewinding)
    cell.lose(ResultVote, at=(0, 1, 2, 3))
    cell.submit(b"set a new", client="bob")
    assert cell.ask(3) == []
    cell.submit(b"set a newer", client="bob")
    assert [rows[b"a"] for rows in cell.states(2, 3)] == [b"newer", b"new"]
    cell.lose()
    cell.run_until(cell.said)
    assert cell.said() == [[b"new"]]


def test_a_client_can_neither_choose_any_time_nor_speak_for_the_operator() -> None:
    cell = ReadingCell()
    assert cell.ask(0, time_us=0) == cell.ask(0, time_us=2 * cell.wall_us()) == ["refused"]
    cell[0].domain.lie = b"reached"
    assert cell.ask(0, payloads=(PREFIX + b" a", b"get a")) == [[None, b"reached"]]


def test_large_replies_are_split_and_larger_ones_and_large_requests_are_ordered() -> None:
    cell = ReadingCell()
    assert cell.read(b"get a ".ljust(min(READ_BYTES_MAX, cell.first.rules.request_bytes_max))) == (b"old", True)
    assert not cell.client.reads.maybe_open(0, b"get a ".ljust(LONG_READ_BYTES_MAX + 1), cell.now_ms)
    for server in cell.servers:
        server.domain.rows |= {b"a": bytes(MESSAGE_BYTES), b"b": bytes(5 * MESSAGE_BYTES)}
    assert list(map(len, cell.ask(0, payloads=(b"get a",) * 2))) == [1, 1]
    assert (cell.read()[1], cell.read(b"get b")[1]) == (True, False)


def test_a_read_that_writes_is_ordered_once_and_many_of_them_end_the_attempts() -> None:
    cell = ReadingCell()
    assert not any(cell.read(b"append a +")[1] for _ in range(20))
    assert (cell.asked, cell[0].domain.rows[b"a"]) == ([], b"old" + b"+" * 20)


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_a_silent_server_delays_one_read_and_is_asked_again_when_it_is_back(mode: str) -> None:
    cell = ReadingCell(mode)
    cell.read()
    cell.read()
    silent = cell[cell.asked[1]]
    silent.is_up = False
    assert cell.read() == (b"old", False)
    for _ in range(3):
        cell.run(1000)
        began_ms = cell.now_ms
        assert (cell.read(), cell.now_ms, silent.id in cell.asked) == ((b"old", True), began_ms, False)
    silent.is_up = True
    cell.run(1000)
    assert (cell.read(), silent.id in cell.asked) == ((b"old", True), True)


@pytest.mark.parametrize(("mode", "liar"), [("pbft", 0), ("pbft", 3), ("rebft", 1)])
def test_a_domain_that_lies_only_on_reads_is_outvoted_and_replaced(mode: str, liar: int) -> None:
    cell = ReadingCell(mode, dissent_interval_ms=1000)
    cell[liar].domain.lie = b"lie"
    assert cell.read()[0] == b"old"
    assert [server.id for server in cell.servers if server.seen("read_outvoted")] == [liar]
    cell.run_until(lambda: cell[liar].seen("domain_replaced"))


def test_a_write_is_not_blamed_for_a_read_that_stops_the_domain() -> None:
    cell = ReadingCell()
    cell[3].domain.is_hanging = True
    assert cell.ask(3) == []
    cell.call(b"set a new", client="bob")
    cell[3].kill_domain(cell[3].domain.name)
    assert "does not stop" in cell[3].core.resolve(2, skip=False)
    cell.run(2 * TICK_MS)
    assert cell.said() == cell.ask(3) == ["refused"]
    cell.run_until(lambda: cell.ask(3) == [[b"new"]])


def test_reads_that_stop_a_domain_again_and_again_do_not_have_it_replaced() -> None:
    cell = ReadingCell()
    context = cell[3].core.context
    cell.ask(3, payloads=(b"die",))
    for _ in range(STEADY_FACTOR * context.election_ms // TICK_MS + 10):
        cell.now_ms += TICK_MS
        cell.ask(3, payloads=(b"die",))  # It arrives just before the server's timer fires.
        cell.now_ms -= TICK_MS
        cell.run(TICK_MS)
    assert (len(cell[3].seen("domain_gone")), cell[3].seen("replacement_began")) == (2, [])


def test_a_read_above_the_request_limit_does_not_reach_the_domain() -> None:
    cell = ReadingCell()
    limit = cell.first.rules.request_bytes_max
    assert cell.ask(0, payloads=(b"get a ".ljust(limit + 1),)) == ["refused"]


def test_a_client_does_not_keep_an_oversized_vote() -> None:
    client, vote = ReadingCell().client, bytes(MESSAGE_BYTES)
    client.submit(0, b"get a", 0)
    server, reads = client.take_output(0)[-1]
    reference_count = sys.getrefcount(vote)
    client.receive(server, ReadResults(reads.random, 1, 1, ((0, vote),)), 0)
    assert server != reads.replier
    assert sys.getrefcount(vote) == reference_count


def test_a_replier_cannot_pass_off_the_digest_of_a_reply_as_the_reply() -> None:
    cell, value = ReadingCell("rebft"), bytes(1000)
    for server in cell.servers:
        server.domain.rows[b"a"] = value
    assert cell.read() == (value, True)
    cell[cell.asked[0]].domain.lie = vote_of(value)
    assert cell.read() == (value, False)


def test_repeated_results_and_those_of_an_earlier_batch_do_not_count() -> None:
    client, results = ReadingCell("rebft").client, []
    for token in range(2):
        client.submit(token, b"get a", 0)
        results.append(ReadResults(client.take_output(0)[0].message.random, 1, 1, ((0, b"old"),) * 3))
    for server, token in [(0, 0), (1, 0), (2, 0), (0, 1), (1, 1), (1, 1), (2, 0), (3, 1)]:
        client.receive(server, results[token], 0)
    assert client.take_output(0) == [Decided(0, Outcome.ANSWERED, b"old")]


def test_a_server_that_runs_a_batch_twice_is_not_blamed_for_its_earlier_result() -> None:
    client = ReadingCell("rebft").client
    for token in range(2):
        client.submit(token, b"get a", 0)
    random = client.take_output(0)[0].message.random
    client.receive(1, ReadResults(random, 1, 1, ((0, b"old"),)), 0)
    client.receive(1, ReadResults(random, 2, 2, ((0, b"new"), (1, b"new"))), 0)
    for server in (0, 2):
        client.receive(server, ReadResults(random, 2, 2, ((0, b"new"), (1, b"new"))), 0)
    client.receive(1, ReadResults(random, 1, 1, ((1, b"old"),)), 0)
    actions = client.take_output(0)
    assert actions
    assert not [one for one in actions if isinstance(one, Noted)]


def test_a_late_server_cannot_avoid_its_rest_by_withdrawing_its_offer() -> None:
    client, late_ms = ReadingCell("rebft").client, VotingSettings().stall_ms
    client.submit(0, b"get a", 0)
    _, reads = client.take_output(0)[0]
    for server in (0, 1):
        client.receive(server, ReadResults(reads.random, 1, 1, ((0, b"old"),)), 0)
    client.receive(2, ReadOffer(0, ()), 0)
    client.on_timer(late_ms)
    for now_ms, is_asked in ((late_ms, False), (late_ms + VotingSettings().survey_ms, True)):
        client.receive(2, ReadOffer(0, ReadingDomain.read_prefixes), now_ms)
        assert client.reads.maybe_open(1, b"get a", now_ms) == is_asked


@pytest.mark.parametrize("settings", [{"has_reads": False}, {"domain_type": Domain}])
def test_without_offers_every_read_is_ordered(settings: dict[str, Any]) -> None:
    cell = ReadingCell(**settings)
    assert (cell.read(), cell.asked) == ((b"old", False), [])


@pytest.mark.parametrize("is_third_dead", [False, True])
def test_a_slow_read_is_ordered_only_if_one_server_is_far_behind_the_others(is_third_dead: bool) -> None:
    client = ReadingCell("rebft").client
    client.submit(0, b"get a", 0)
    (first, reads), (second, _), (third, _) = client.take_output(0)

    def answer(server: int, now_ms: int) -> None:
        client.on_timer(now_ms)
        value = b"old" if server == reads.replier else vote_of(b"old")
        client.receive(server, ReadResults(reads.random, 1, 1, ((0, value),)), now_ms)

    answer(first, 6000)
    answer(second, 6000)
    answer(third, 12_000 if is_third_dead else 11_000)
    assert (client.reads.ordered_count, client.reads.answered_count) == (is_third_dead, not is_third_dead)
