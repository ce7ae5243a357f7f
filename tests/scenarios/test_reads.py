"""Unordered reads: their position, the client table, faults, and limits.

Source: docs/internals/rules.md, R1 to R5.
"""

import pytest

from agreement.changes import ServerLeft
from exec_wrapper.protocol.wire import Executed, Failed, Read, ReadDone
from replica_manager.core.cell.entries import RestartBegun, VersionRaised
from replica_manager.core.faults.watch import READ_OVERDUE, WatchSettings
from replica_manager.core.manager import REST_MS, SETTLE_MS
from replica_manager.core.reads import execution, origin
from replica_manager.protocol.large_values import LARGE_BYTES
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import Reads, ReadVotes, StableNotice, Votes
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role
from tests.scenarios.reading_cell import (
    ACTIVE_0,
    ACTIVE_1,
    PASSIVE_0,
    PASSIVE_1,
    SHORT_LIMITS,
    Client,
    ReadingCell,
    with_lanes,
)
from tests.simulation.cell.reads import is_idle

# -- R1: the position of a read ----------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["spare", "appbft", "crash"])
@pytest.mark.parametrize("server", [0, 1])
def test_r1_a_read_is_answered_without_a_log_entry(mode, server):
    cell = ReadingCell(mode)
    sequence = cell.sequence
    assert [cell.reader.send(b"get a", server) for _ in range(3)] == [b"old"] * 3
    assert (cell.sequence, cell.counts) == (sequence, (3, 0))
    assert all(map(is_idle, cell.cores))


def test_r1_only_active_domains_execute_a_read_and_all_with_the_same_context():
    cell = ReadingCell()
    cell.reader.queue(b"get a")
    cell.writer.send(b"get a")
    first, second = cell.domains[ACTIVE_0].reads
    assert cell.domains[ACTIVE_1].reads == [first, second]
    assert first.seed != second.seed
    assert first.timestamp_us > cell.cores[0].cell.last_timestamp_us
    assert not cell.domains[PASSIVE_0].reads


def test_a_command_between_two_reads_sends_no_frame_that_would_wait_for_the_lanes():
    cell = ReadingCell()
    feed, before = cell.cores[0].feeds[ACTIVE_0], cell.sequence
    cell.pause(ACTIVE_0)
    cell.reader.send(b"get a")
    cell.pass_time(200)
    Client(cell)
    cell.writer.send(b"get a")
    assert cell.sequence > before
    assert (len(feed.reading), feed.applying_up_to) == (2, 0)


def test_r1_a_read_waits_for_its_position_and_sees_nothing_later():
    cell = ReadingCell()
    later = Client(cell)
    cell.lead = 1
    assert cell.reader.send(b"get a") is None
    cell.writer.queue(b"set a new")
    later.send(b"set a later")
    assert (cell.reader.result, cell.counts) == (b"new", (1, 0))


def test_r1_a_domain_that_catches_up_by_updates_stops_at_the_position():
    cell = ReadingCell()
    cell.cores[1].order_activation(PASSIVE_1)
    cell.pause(PASSIVE_1)
    cell.settle()
    cell.cores[1].parts.read_execution.reader = lambda: cell.cores[1].feeds[PASSIVE_1]
    cell.tick(50)
    cell.writer.send(b"set a new")
    cell.reader.send(b"get a")
    cell.writer.send(b"set a later")
    cell.proceed(PASSIVE_1)
    assert (cell.reader.result, cell.counts) == (b"new", (1, 0))
    assert not cell.domains[PASSIVE_1].executed


def stale_cell(mode):
    """Server 1 has answered a write that server 0 has not delivered."""
    cell = ReadingCell(mode)
    cell.is_unread = lambda server: server == 0
    assert cell.writer.send(b"set a new", server=1).endswith(b"new")
    return cell


@pytest.mark.parametrize("mode", ["appbft", "crash"])
def test_r1_a_server_that_has_delivered_a_later_entry_refuses(mode):
    cell = stale_cell(mode)
    assert cell.reader.send(b"get a") is None
    cell.is_unread = lambda _server: False
    cell.settle()
    assert (cell.reader.result, cell.counts) == (b"new", (0, 1))


@pytest.mark.parametrize("mode", ["spare", "appbft", "crash"])
def test_r1_the_reply_needs_the_votes_of_all_servers(mode):
    cell = ReadingCell(mode)
    last = len(cell.cores) - 1
    cell.is_lost = lambda sender, _receiver, message: sender == last and isinstance(message, ReadVotes)
    assert cell.reader.send(b"get a") is None


def test_r1_in_crash_mode_a_peer_confirms_without_waiting_for_its_domain():
    cell = ReadingCell("crash")
    cell.pause(ACTIVE_1)
    assert (cell.reader.send(b"get a"), cell.counts) == (b"old", (1, 0))


def test_r1_votes_for_different_positions_do_not_add_up():
    cell = ReadingCell()
    cell.delay(Reads)
    cell.reader.send(b"get a")
    ((_, _, reads),) = cell.delayed
    cell.delayed = [(0, 1, Reads(0, reads.key, reads.position + 1, reads.now_us, reads.payloads))]
    cell.writer.send(b"set b other")
    cell.release()
    assert cell.counts == (0, 1)


def test_r1_the_vote_of_a_domain_that_is_not_active_does_not_count():
    cell = ReadingCell()
    cell.delay(ReadVotes)
    cell.reader.send(b"get a")
    ((_, _, votes),) = cell.delayed
    cell.delayed = [(1, 0, ReadVotes(votes.key, votes.position, PASSIVE_1, votes.indexes, votes.votes))]
    cell.release()
    assert cell.counts == (0, 1)


def unstable_read():
    """All servers agree on a read that shows a write, whose own votes are delayed."""
    cell = ReadingCell()
    cell.delay(Votes, StableNotice)
    cell.writer.send(b"set a new")
    assert cell.reader.send(b"get a") is None
    assert cell.cores[0].parts.reads.agreed
    return cell


def test_r1_the_reply_waits_until_the_position_is_stable():
    cell = unstable_read()
    cell.release()
    assert (cell.reader.result, cell.counts) == (b"new", (1, 0))


def test_r1_a_read_does_not_show_a_write_that_is_skipped():
    cell = unstable_read()
    cell.is_lost = lambda *_: False
    cell.cores[0].order_resolution(cell.sequence, "skip", 1)
    cell.pass_time(500)
    assert (cell.writer.result, cell.reader.result) == (Outcome.SKIPPED, b"old")


def test_r1_a_role_change_discards_the_votes_so_far():
    cell = ReadingCell()
    cell.delay(ReadVotes)
    cell.reader.send(b"get a")
    cell.cores[0].order_activation(PASSIVE_0)
    cell.settle()
    assert (cell.reader.result, cell.counts) == (b"old", (0, 1))


def test_r1_a_read_that_was_executing_during_a_role_change_is_ordered_afterwards():
    cell = ReadingCell()
    cell.pause(ACTIVE_0, ACTIVE_1)
    cell.reader.send(b"get a")
    cell.cores[0].order_activation(PASSIVE_0)
    cell.settle()
    cell.proceed(ACTIVE_0, ACTIVE_1)
    assert (cell.reader.result, cell.counts) == (b"old", (0, 1))


def test_r1_a_broken_link_orders_open_reads_at_once():
    cell = ReadingCell()
    cell.delay(ReadVotes)
    cell.reader.send(b"get a")
    cell.cores[0].on_peer_down(1)
    cell.settle()
    assert (cell.reader.result, cell.counts) == (b"old", (0, 1))


def test_r1_no_server_takes_part_after_one_has_left():
    cell = ReadingCell()
    cell.order_change(ServerLeft(1, fenced=True))
    assert not cell.cores[0].parts.read_execution.is_allowed()
    cell.tick(50)
    assert (cell.reader.send(b"get a"), cell.counts) == (b"old", (0, 0))


def test_r1_a_server_that_is_not_serving_refuses():
    cell = ReadingCell()
    cell.cores[1].parts.membership.member_state = MemberState.RESTARTING
    cell.reader.send(b"get a")
    assert cell.counts == (0, 1)


def test_r1_no_server_takes_part_once_a_restart_has_begun():
    cell = ReadingCell()
    cell.order_entry(RestartBegun(1))
    assert not any(core.parts.read_execution.is_allowed() for core in cell.cores)


def test_r1_all_requests_are_ordered_during_a_roll_out():
    cell = ReadingCell()
    cell.is_boot_slow = True
    for core in cell.cores:
        for domain in core.feeds:
            core.note_image(domain, "old")
    cell.pass_time(200)
    cell.cores[0].order_roll_out({0: "new", 1: "new"}, 1)
    cell.tick(50)
    cell.tick(50)
    assert cell.told("roll_out_began")
    assert not cell.is_reading()


def test_r1_a_domain_that_a_snapshot_blocks_is_sent_no_reads():
    cell = ReadingCell()
    cell.cores[1].feeds[ACTIVE_1].is_blocking = True
    cell.pause(ACTIVE_1)
    cell.cores[0].order_checkpoint(1)
    cell.settle()
    cell.reader.send(b"get a")
    assert cell.counts == (0, 1)


def test_r1_batches_wait_in_the_order_of_their_positions():
    cell = ReadingCell()
    cell.lead = 2
    cell.writer.send(b"get a")
    cell.lead = 1
    cell.reader.send(b"get a")
    cell.order_entry(VersionRaised(1, 0))  # It only fills a position.
    assert (cell.reader.result, cell.writer.result, cell.counts) == (b"old", None, (1, 0))


def test_r1_a_server_that_needs_every_request_in_the_log_refuses():
    cell = ReadingCell()
    cell.cores[1].parts.read_execution.holds.add("recording")
    assert (cell.reader.send(b"get a"), cell.counts) == (b"old", (0, 1))


def test_r1_a_server_whose_wrapper_has_no_reads_refuses():
    cell = ReadingCell()
    cell.cores[1].feeds[ACTIVE_1].read_prefixes = ()
    assert (cell.reader.send(b"get a"), cell.counts) == (b"old", (0, 1))
    assert not cell.domains[ACTIVE_1].reads


def test_r1_the_first_request_of_a_cell_with_a_set_clock_is_ordered():
    cell = ReadingCell(clock_start_us=5)
    assert not cell.is_reading()
    cell.tick(50)
    assert cell.is_reading()


def test_r1_a_read_whose_time_is_too_far_ahead_is_ordered():
    cell = ReadingCell()
    cell.slow_clocks.add(1)
    assert (cell.reader.send(b"get a"), cell.counts) == (b"old", (0, 1))


def test_r1_a_position_that_is_never_reached_times_out():
    cell = ReadingCell()
    cell.lead = 100
    assert cell.reader.send(b"get a") is None
    cell.pass_time(300)
    assert (cell.reader.result, cell.counts) == (b"old", (0, 1))


# -- R2: reads and the client table ------------------------------------------------------------------------------


def test_r2_a_repetition_is_not_answered_from_a_record():
    cell = ReadingCell()
    cell.reader.send(b"get a")
    cell.writer.send(b"set a new")
    assert cell.reader.send(b"get a", number=1) == b"new"


def test_r2_the_next_number_supersedes_an_undecided_one():
    """Request 1 is still on its way to another server."""
    cell = ReadingCell()
    assert cell.reader.send(b"get a", number=2) == b"old"
    assert cell.reader.send(b"set a late", server=1, number=1) is Outcome.SUPERSEDED


def test_r2_a_read_that_another_server_answered_is_not_known_to_be_finished():
    cell = ReadingCell()
    cell.reader.send(b"get a", server=0)
    sequence = cell.sequence
    assert (cell.reader.send(b"get a", server=1), cell.sequence) == (b"old", sequence + 1)


def test_r2_a_read_is_not_tried_while_its_client_waits_for_an_ordered_request():
    cell = ReadingCell()
    cell.delay(Votes)
    cell.reader.send(b"set a new")
    cell.reader.send(b"get a")
    assert cell.reader.replies == [(cell.reader.id, 1, Outcome.SUPERSEDED, b"")]
    assert not cell.domains[ACTIVE_0].reads


@pytest.mark.parametrize("payload", [b"get a", b"get crash"])
def test_r2_an_attempt_that_was_ordered_on_another_server_decides_the_outcome(payload):
    cell = ReadingCell()
    cell.delay(ReadVotes)
    cell.reader.send(payload)
    cell.reader.queue(b"set a new", server=1, number=1)
    cell.settle()
    cell.release()
    assert Outcome.SUPERSEDED in [outcome for _, _, outcome, _ in cell.reader.replies]
    assert cell.counts == (0, 1)


def test_r2_an_attempt_that_is_being_ordered_on_the_same_server_decides_the_outcome():
    cell = ReadingCell()
    cell.delay(ReadVotes)
    cell.reader.send(b"get a")
    cell.is_unread = lambda _server: True
    cell.reader.send(b"set a new", number=1)
    cell.release()
    assert (cell.reader.result, cell.counts) == (Outcome.SUPERSEDED, (0, 1))


def test_r2_a_request_that_writes_is_ordered_and_writes_once():
    cell = ReadingCell()
    cell.reader.queue(b"append a x", server=0, number=1)
    assert cell.reader.send(b"append a x", server=1, number=1).endswith(b":oldx")
    assert (cell.domains[ACTIVE_0].rows[b"a"], cell.counts) == (b"oldx", (0, 2))
    assert cell.is_reading()


def test_r2_an_unknown_client_cannot_read():
    cell = ReadingCell()
    cell.reader.id = bytes(len(cell.reader.id))
    assert cell.reader.send(b"get a") is Outcome.UNKNOWN_CLIENT


def test_r2_a_client_that_only_reads_is_not_evicted():
    cell = ReadingCell(client_table_entries_max=8)
    for _ in range(20):
        Client(cell)
        assert cell.reader.send(b"get a") == b"old"
    assert cell.counts[0] > 10


# -- R3: faults on reads -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("liar", [ACTIVE_0, ACTIVE_1])
def test_r3_a_lie_that_the_repetition_shows_proves_only_the_liar_faulty(liar):
    cell = ReadingCell()
    cell.domains[liar].lies_on = (Executed, ReadDone)
    cell.reader.send(b"get a")
    cell.pass_time(200)
    assert cell.reader.result == b"old"
    assert cell.cores[0].cell.domains[liar].reason.startswith("convicted")
    assert not cell.told("read_disputed")
    assert not cell.suspected - {liar}


def test_r3_a_lie_on_reads_alone_replaces_all_voters_but_not_again_at_once():
    def boot_liar(name):
        domain = type(cell.domains[ACTIVE_1])(name)
        domain.lies_on = (ReadDone,) if name.startswith("s1") else ()
        return domain

    cell = ReadingCell()
    cell.fresh_domain = boot_liar
    cell.domains[ACTIVE_1].lies_on = cell.domains[PASSIVE_1].lies_on = (ReadDone,)
    for _ in range(40):
        assert cell.reader.send(b"get a") == b"old"
        cell.pass_time(200, tick_ms=100)
    assert cell.suspected == {ACTIVE_0, ACTIVE_1}
    assert {cell.cores[0].cell.domains[domain].role for domain in cell.suspected} == {Role.RETIRED}


def test_r3_a_baseline_suspects_no_domain_because_it_cannot_replace_one():
    cell = ReadingCell("appbft")
    cell.domains[ACTIVE_1].lies_on = (ReadDone,)
    assert (cell.reader.send(b"get a"), cell.suspected) == (b"old", set())


@pytest.mark.parametrize("fault", ["difference", "refusal", "timeout"])
def test_r3_a_fault_pauses_reads_for_a_second(fault):
    cell = ReadingCell("appbft")
    domain, holds = cell.domains[ACTIVE_1], cell.cores[1].parts.read_execution.holds
    domain.lies_on = (ReadDone,) if fault == "difference" else ()
    cell.pause(*([ACTIVE_1] if fault == "timeout" else []))
    holds.update(["test"] if fault == "refusal" else [])
    cell.reader.send(b"get a")
    cell.pass_time(300)
    assert (cell.reader.result, cell.counts) == (b"old", (0, 1))
    domain.lies_on = ()
    cell.proceed(*cell.paused)
    holds.clear()
    cell.pass_time(600)
    assert not cell.is_reading()
    cell.pass_time(400)
    assert cell.is_reading()


def test_r3_a_silent_domain_is_suspected_although_clients_only_read():
    cell = ReadingCell()
    cell.pause(ACTIVE_1)
    cell.reader.send(b"get a")
    cell.pass_time(700)
    assert (cell.reader.result, cell.suspected) == (b"old", {ACTIVE_1})


def test_r3_a_read_that_crashes_all_active_domains_never_reaches_a_passive_one():
    cell = ReadingCell()
    cell.delay(ReadVotes)
    cell.reader.send(b"get crash")
    cell.pass_time(100)
    cell.release()
    assert cell.reader.result is Outcome.SKIPPED
    assert cell.writer.send(b"get a") == b"old"
    assert {data["domain"] for data in cell.told("domain_gone")} == {ACTIVE_0, ACTIVE_1}


@pytest.mark.parametrize("victim", [ACTIVE_0, ACTIVE_1])
@pytest.mark.parametrize("is_crash_first", [False, True])
def test_r3_a_read_that_a_domain_survives_is_ordered(victim, is_crash_first):
    cell = ReadingCell()
    survivor = ACTIVE_1 if victim == ACTIVE_0 else ACTIVE_0
    cell.pause(*([victim, survivor] if is_crash_first else [victim]))
    cell.reader.send(b"get a")
    cell.cores[int(victim[1])].on_domain_gone(victim, "killed")
    cell.settle()
    cell.proceed(*([survivor] if is_crash_first else []))
    assert (cell.reader.result, cell.counts) == (b"old", (0, 1))


@pytest.mark.parametrize("is_killed", [False, True], ids=["reported", "killed"])
@pytest.mark.parametrize("lanes", [1, 4])
@pytest.mark.parametrize("write", [b"set b new", b"append b new"], ids=["plain", "with a read prefix"])
def test_r4_a_write_behind_a_read_that_ends_the_wrappers_is_not_blamed(is_killed, lanes, write):
    cell = with_lanes(ReadingCell(resolves_held=True), lanes)
    cell.pause(ACTIVE_0, ACTIVE_1)
    cell.reader.send(b"get a")
    cell.writer.send(write, number=5)  # the gap in its numbers has it ordered
    for core, domain in zip(cell.cores, (ACTIVE_0, ACTIVE_1), strict=True):
        if is_killed:
            core.on_domain_gone(domain, "killed")
        else:
            core.on_domain_frames(domain, [Failed("the service crashed")], cell.now_ms)
    cell.pass_time(1_000, tick_ms=100)
    assert [data["executing"] for data in cell.told("domain_gone")] == [0, 0]
    assert (cell.reader.result, cell.told("request_held")) == (Outcome.SKIPPED, [])
    assert cell.writer.result.endswith(b":new")


def test_r4_a_crashing_read_does_not_lose_the_answer_to_an_earlier_write():
    """The domains answer what they have received in one batch, or not at all."""
    cell = ReadingCell(resolves_held=True)
    cell.pause(ACTIVE_0, ACTIVE_1)
    cell.writer.send(b"set a new")
    cell.reader.send(b"get crash")
    assert not any(isinstance(frame, Read) for frames in cell.paused.values() for frame in frames)
    cell.proceed(ACTIVE_0, ACTIVE_1)
    assert [data["executing"] for data in cell.told("domain_gone")] == [0, 0]
    assert cell.reader.result is Outcome.SKIPPED
    assert cell.writer.result.endswith(b":new")


def test_r4_a_read_behind_a_write_that_kills_the_wrappers_is_not_skipped():
    cell = ReadingCell(resolves_held=True)
    cell.pause(ACTIVE_0, ACTIVE_1)
    cell.writer.send(b"get crash", number=5)
    cell.reader.send(b"get a")
    cell.proceed(ACTIVE_0, ACTIVE_1)
    cell.pass_time(3_000, tick_ms=100)
    assert (cell.writer.result, cell.reader.result) == (Outcome.SKIPPED, b"old")


def test_r4_a_write_is_sent_as_soon_as_the_read_before_it_is_answered():
    cell = ReadingCell()
    cell.pause(ACTIVE_0, ACTIVE_1)
    cell.reader.send(b"get a")
    cell.writer.send(b"set a new")
    cell.proceed(ACTIVE_0, ACTIVE_1)
    assert (cell.reader.result, cell.counts) == (b"old", (1, 0))
    assert cell.writer.result.endswith(b":new")


def test_r3_a_read_that_hangs_all_active_domains_is_skipped_and_no_write_is_blamed():
    cell = ReadingCell(**SHORT_LIMITS)
    cell.reader.send(b"get hang")
    cell.writer.send(b"set a new")
    cell.pass_time(2_500, tick_ms=100)
    assert (cell.reader.result, cell.suspected) == (None, set())
    cell.pass_time(1_000, tick_ms=100)
    assert cell.reader.result is Outcome.SKIPPED
    assert cell.writer.result.endswith(b":new")
    assert [(data["reason"], data["executing"]) for data in cell.told("domain_gone")] == [(READ_OVERDUE, 0)] * 2
    assert not any(b"get hang" in domain.requests for domain in cell.domains.values())


def test_r3_a_read_behind_a_request_that_hangs_all_active_domains_is_not_skipped():
    cell = ReadingCell(**SHORT_LIMITS, resolves_held=True)
    cell.writer.send(b"get hang", number=5)  # the gap in its numbers has it ordered
    cell.reader.send(b"get a")
    cell.pass_time(6_000, tick_ms=100)
    assert (cell.writer.result, cell.reader.result) == (Outcome.SKIPPED, b"old")


def test_r3_a_hanging_read_is_not_ordered_because_of_a_role_change():
    cell = ReadingCell(**SHORT_LIMITS)
    cell.reader.send(b"get hang")
    cell.cores[0].order_activation(PASSIVE_0)
    cell.pass_time(200)
    assert not cell.domains[PASSIVE_0].is_hanging


@pytest.mark.parametrize("lanes", [1, 2])
def test_r5_a_domain_that_omits_a_read_is_stopped_although_it_answers_all_later_ones(lanes):
    cell = with_lanes(ReadingCell(**SHORT_LIMITS), lanes)
    cell.domains[ACTIVE_1].omits = (ReadDone,)
    for _ in range(30 * lanes + 2):
        assert cell.told("domain_gone") == []
        cell.cores[1].on_peer_message(0, Reads(0, cell.random(), cell.sequence, 0, [b"get a"]), cell.now_ms)
        cell.tick(100)
        cell.domains[ACTIVE_1].omits = ()
    assert [(data["domain"], data["reason"]) for data in cell.told("domain_gone")] == [(ACTIVE_1, READ_OVERDUE)]


def test_r5_a_domain_that_hangs_in_a_read_is_suspected_although_no_vote_stalls():
    cell = ReadingCell(watch=WatchSettings(2_000, 120_000, 120_000))
    cell.pause(ACTIVE_1)
    cell.reader.send(b"get a")
    cell.cores[0].order_activation(PASSIVE_0)
    cell.writer.send(b"set a new")
    cell.pass_time(10_000, tick_ms=100)
    assert cell.writer.result.endswith(b":new")
    assert {data["domain"] for data in cell.told("domain_suspected")} == {ACTIVE_1}


def test_r5_a_domain_that_omits_a_read_holds_up_a_write_only_until_the_vote_stalls():
    cell = ReadingCell()
    cell.domains[ACTIVE_1].omits = (ReadDone,)
    cell.reader.send(b"get a")
    cell.writer.send(b"set a new")
    cell.pass_time(700)
    assert cell.writer.result.endswith(b":new")
    assert cell.suspected == {ACTIVE_1}


def test_r5_the_time_that_a_read_waits_for_a_lane_does_not_count():
    """Only one of four lanes is ready, and the wrapper gives it to the newest read. Each takes most of the limit."""
    cell = with_lanes(ReadingCell(**SHORT_LIMITS, sync_ms=100_000), 4)
    clients = [Client(cell) for _ in range(4)]
    cell.pause(ACTIVE_0, ACTIVE_1)
    for client in clients:
        client.send(b"get a")
    for frames in cell.paused.values():
        frames.reverse()
    for _ in clients:
        cell.pass_time(2_800, tick_ms=100)
        cell.proceed_with_one(ACTIVE_0)
        cell.proceed_with_one(ACTIVE_1)
    assert (cell.told("domain_gone"), cell.suspected) == ([], set())
    assert [client.result for client in clients] == [b"old"] * 4


@pytest.mark.parametrize("payloads", [[b"get a"] * 4 + [b"set a new"], [b"set a new"] * 4 + [b"get a"]])
def test_r5_slow_requests_do_not_add_up_to_the_execution_limit(payloads):
    cell = ReadingCell(**SHORT_LIMITS, sync_ms=100_000)
    clients = [Client(cell) for _ in payloads]
    cell.pause(ACTIVE_0, ACTIVE_1)
    for client, payload in zip(clients, payloads, strict=True):
        client.send(payload)
    for _ in payloads:
        cell.pass_time(900, tick_ms=100)
        cell.proceed_with_one(ACTIVE_0)
        cell.proceed_with_one(ACTIVE_1)
    assert (cell.told("domain_gone"), cell.suspected) == ([], set())
    assert all(isinstance(client.result, bytes) for client in clients)


def test_r3_an_answer_to_a_read_that_was_not_sent_stops_the_domain():
    cell = ReadingCell()
    cell.reader.send(b"get a")
    (read,) = cell.domains[ACTIVE_1].reads
    cell.cores[1].on_domain_frames(ACTIVE_1, [ReadDone(read.token, True, b"old")], cell.now_ms)
    cell.settle()
    assert cell.cores[0].cell.domains[ACTIVE_1].role is Role.RETIRED


# -- limits ------------------------------------------------------------------------------------------------------


def test_a_large_request_is_ordered():
    cell = ReadingCell(request_bytes_max=100_000)
    cell.reader.send(b"get a ".ljust(origin.PAYLOAD_BYTES_MAX))
    cell.reader.send(b"get a ".ljust(origin.PAYLOAD_BYTES_MAX + 1))
    assert (cell.reader.result, cell.counts) == (b"old", (1, 0))


def test_the_size_limit_for_requests_applies_to_reads():
    assert ReadingCell(request_bytes_max=100).reader.send(b"get a ".ljust(101)) is Outcome.TOO_LARGE


def test_a_read_with_a_large_reply_is_ordered():
    cell = ReadingCell()
    cell.reader.send(b"get %d" % LARGE_BYTES)
    cell.reader.send(b"get %d" % (LARGE_BYTES + 1))
    assert cell.counts == (1, 1)


def test_open_reads_are_limited_and_sent_in_limited_batches():
    cell = ReadingCell(open_requests_max=4096)
    cell.delay(Reads)
    for index in range(origin.OPEN_READS_MAX + 1):
        cell.reader.queue(b"get a%d" % index, number=1)
    cell.settle()
    sizes = [len(reads.payloads) for _, _, reads in cell.delayed]
    assert sizes == [origin.BATCH_READS_MAX] * (origin.OPEN_READS_MAX // origin.BATCH_READS_MAX)
    assert len(cell.reader.replies) == 1


def test_the_replies_that_wait_for_votes_are_limited(monkeypatch):
    monkeypatch.setattr(origin, "REPLY_BYTES_MAX", 2_500)
    cell = ReadingCell()
    cell.delay(ReadVotes)
    for client in [Client(cell) for _ in range(4)]:
        client.send(b"get 1000")
    cell.release()
    assert cell.counts == (3, 1)
    assert is_idle(cell.cores[0])


@pytest.mark.parametrize("ahead", [0, 1], ids=["for a domain", "for their position"])
def test_the_reads_that_wait_on_a_server_are_limited(ahead):
    cell = ReadingCell()
    cell.pause(ACTIVE_1)
    cell.delay(ReadVotes)
    size = origin.BATCH_READS_MAX
    for _ in range(execution.WAITING_READS_MAX // size + 10):
        cell.cores[1].on_peer_message(0, Reads(0, cell.random(), cell.sequence + ahead, 0, [b"get a"] * size), 50)
        cell.settle()
    sent = sum(isinstance(frame, Read) for frame in cell.paused[ACTIVE_1])
    refused = sum(len(votes.votes) for _, _, votes in cell.delayed)
    assert (sent, refused) == ((0, 10 * size) if ahead else (256, 10 * size - 256))


def test_a_service_that_declines_most_reads_is_not_asked_for_a_while():
    cell = ReadingCell()
    for _ in range(30):
        cell.reader.send(b"append a x")
    assert cell.counts == (0, origin.CREDIT_MAX // origin.DECLINE_COST + 1)
    cell.pass_time(origin.WASTE_PAUSE_MS - 100, tick_ms=100)
    assert not cell.is_reading()
    cell.tick(100)
    assert cell.is_reading()


def test_a_service_that_declines_few_reads_keeps_them():
    cell = ReadingCell()
    for payload in ([b"get a"] * origin.DECLINE_COST + [b"append b x"]) * 20:
        cell.reader.send(payload)
    assert cell.counts == (20 * origin.DECLINE_COST, 20)


def test_disputes_whose_repetition_is_never_ordered_are_limited():
    cell = ReadingCell()
    cell.domains[ACTIVE_1].lies_on = (ReadDone,)
    for client in [Client(cell) for _ in range(origin.DISPUTES_MAX + 5)]:
        client.queue(b"get a")
    cell.is_unread = lambda _server: True
    cell.settle()
    assert len(cell.cores[0].parts.reads.disputes) == origin.DISPUTES_MAX


def test_the_numbers_of_answered_reads_are_limited():
    cell = ReadingCell(client_table_entries_max=4)
    assert all(cell.is_reading() for _ in range(20))
    assert len(cell.cores[0].parts.reads._answered) <= 5


# -- ticks -------------------------------------------------------------------------------------------------------


def test_an_idle_server_runs_its_timers_four_times_a_second():
    cell = ReadingCell()
    cell.tick(SETTLE_MS)
    core = cell.cores[1]
    assert core.may_skip_timer(core.parts.now_ms + REST_MS - 1)
    assert not core.may_skip_timer(core.parts.now_ms + REST_MS)
    core.parts.emit("role_changed")
    assert not core.may_skip_timer(core.parts.now_ms + 1)


@pytest.mark.parametrize("payload", [b"get a", b"set a new"])
@pytest.mark.parametrize("hung", [ACTIVE_0, ACTIVE_1])
def test_no_tick_is_skipped_once_a_reply_or_an_answer_has_been_awaited_for_a_whole_tick(payload, hung):
    cell = ReadingCell()
    cell.tick(SETTLE_MS)
    cell.pause(hung)
    assert cell.reader.send(payload) is None
    is_involved = [True, hung == ACTIVE_1 or payload.startswith(b"set")]
    assert all(core.may_skip_timer(core.parts.now_ms + 1) for core in cell.cores)
    assert [not core.may_skip_timer(core.parts.now_ms + 1) for core in cell.cores] == is_involved
