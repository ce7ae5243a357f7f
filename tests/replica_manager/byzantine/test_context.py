"""What the parts of a core share: the service's clock, sending, writing, and the server's own commands."""

from dataclasses import replace

import pytest

from agreement.pbft.membership import Server
from agreement.pbft.messages import Command, Request
from agreement.storage import Put
from replica_manager.byzantine.context import DELAYED_BYTES_MAX
from replica_manager.byzantine.messages import Stuck
from replica_manager.byzantine.settings import Application
from tests.agreement.pbft.fake_signer import key_of
from tests.replica_manager.byzantine.lockstep import SETTINGS, START_US
from tests.replica_manager.byzantine.one_server import OneServer

FIRST, SECOND, COMMAND = Stuck(1), Stuck(2), Command(b"")


@pytest.mark.parametrize(("start_us", "offset_us"), [(0, 0), (5000, 5000 - START_US)])
def test_the_first_operation_fixes_the_offset_of_the_service_clock(start_us, offset_us):
    server = OneServer(application=Application(clock_start_us=start_us))
    assert server.context.clock_offset_us == 0
    for _ in range(2):
        server.execute(b"a")
        assert server.context.clock_offset_us == offset_us
        server.wall_us += 1000


def test_the_backlog_is_measured_against_the_tighter_limit_of_the_history():
    server = OneServer(agreement=replace(SETTINGS.agreement, history_slots=1, history_bytes=1_000_000))
    for _ in range(3):
        server.execute(b"a")
    assert (server.context.backlog(1), server.context.backlog(1, slots_min=8)) == (2, 0.25)
    server.execute(bytes(5_000_000))
    assert server.context.backlog(3) == pytest.approx(5, abs=0.01)


def test_a_blamed_server_is_reported_and_loses_its_link():
    server = OneServer()
    server.context.blame(2, "it lies")
    assert server.take("offenders") == [2]
    assert server.take("events") == [("server_misbehaved", {"server": 2, "reason": "it lies"})]


def test_a_message_to_the_server_itself_stays_in_the_core():
    server = OneServer()
    server.context.send([0, 1, 2], FIRST)
    assert (server.take("sends"), server.context.to_self) == ([(0, FIRST), (2, FIRST)], [FIRST])


@pytest.mark.parametrize(("delay_ms", "due_ms"), [(10, 10), (1000, SETTINGS.agreement.stall_ms // 4)])
def test_delayed_messages_leave_together_and_long_before_the_receiver_would_fetch_the_batch(delay_ms, due_ms):
    server = OneServer(update_delay_ms=delay_ms)
    server.context.send_later([1, 3], FIRST, 100, is_last=False)
    server.context.now_ms = due_ms - 1
    server.context.send_later([3], SECOND, 100, is_last=False)
    server.context.send_delayed()
    assert not server.take("sends")
    server.context.now_ms = due_ms
    for _ in range(2):
        server.context.send_delayed()
    assert server.take("sends") == [(3, FIRST), (3, SECOND)]


@pytest.mark.parametrize(("size", "is_last"), [(0, True), (1, False)])
def test_the_last_message_or_a_full_buffer_ends_the_delay(size, is_last):
    server = OneServer(update_delay_ms=10)
    for _ in range(2):
        server.context.send_later([3], FIRST, DELAYED_BYTES_MAX - 1, is_last=False)
        assert not server.take("sends")
        server.context.send_later([3], SECOND, size, is_last=is_last)
        assert server.take("sends") == [(3, FIRST), (3, SECOND)]


def test_updates_of_some_kilobytes_are_collected():
    server = OneServer(update_delay_ms=10)
    server.context.send_later([3], FIRST, 50_000, is_last=False)
    assert not server.take("sends")


def test_the_continuation_of_a_write_runs_once_the_record_is_durable():
    server, found = OneServer(), []
    server.context.write(Put(b"x", b"1"), lambda: found.extend(server.storage.scan(b"x", b"y")))
    server.settle()
    assert found == [(b"x", b"1")]


def test_a_command_is_signed_numbered_by_the_clock_and_submitted():
    server = OneServer()
    request = server.context.submit_command(2, COMMAND, (b"attachment",))
    assert request.digest == Request("s1", 2, START_US, 1, (b"attachment",), COMMAND).digest
    assert server.replica.pending == [request]


def test_the_numbers_of_a_session_grow_although_the_clock_goes_back():
    server = OneServer()
    server.decide(Request("s1", 0, START_US + 10, 1, (), COMMAND))
    server.wall_us = 0
    numbers = [server.context.submit_command(session, COMMAND).number for session in (0, 0, 1)]
    assert numbers == [START_US + 11, START_US + 12, 1]


def test_a_new_key_ignores_the_numbers_that_the_former_one_has_used():
    server = OneServer()
    server.decide(Request("s1", 0, 2**62, 1, (), COMMAND))
    server.signer.keys.add(key_of(1, 1))
    server.learn_epoch(servers=tuple(Server(one, key_of(one, int(one == 1))) for one in range(4)))
    assert server.context.submit_command(0, COMMAND).number == START_US


def test_a_server_without_a_usable_key_submits_no_command():
    outsider, barred = OneServer(own=4), OneServer()
    barred.signer.bar(key_of(1))
    assert outsider.context.submit_command(0, COMMAND) is barred.context.submit_command(0, COMMAND) is None
