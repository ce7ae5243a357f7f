"""A kept server's timers fire at their times. Source: docs/internals/rules/kept-servers.md, J4."""

from dataclasses import replace

import pytest

from exec_wrapper.protocol.description import Command
from exec_wrapper.protocol.operator_requests import COMMAND, RESTART, RUN, OperatorRequest
from tests.exec_wrapper.adapters.daemons.conftest import DaemonCell, crashes, order, reply_to
from tests.exec_wrapper.adapters.daemons.kept_cell import ask, begin, through_gateway

pytestmark = pytest.mark.slow

SECOND_US = 1_000_000
SCHEDULER = """
def schedule(job):
    "Like node-cron, it begins with the next second, and skips one for which it is late."
    while True:
        due = int(time.time()) + 1
        time.sleep(due - time.time())
        if time.time() < due + 0.1:
            job(due)
def log(due):
    with (DATA / 'log').open('a') as file:
        print(due, (DATA / 'made').exists(), file=file)
later(0, lambda: schedule(%s))
"""


def begin_with(cell: DaemonCell, job: str) -> None:
    commands = [Command("sh", ["sh", "-ec"], timeout_ms=1000)]
    begin(cell, codes=[SCHEDULER % job] * 2, change=lambda kept: replace(kept, commands=commands))
    ask(cell, "1")


def shell(cell: DaemonCell, script: str) -> int:
    return int(reply_to(cell, OperatorRequest(COMMAND, "sh", [script]).encode()).split()[1])


def logged(cell: DaemonCell) -> dict[int, bool]:
    """Return the seconds of the jobs, which must be complete, and whether each has seen the file `made`."""
    lines = [line.split() for line in ask(cell, "(DATA / 'log').read_text()").splitlines()]
    seconds = [int(second) for second, _ in lines]
    assert (seconds, crashes(cell)) == (list(range(seconds[0], cell.now_us // SECOND_US + 1)), [])
    return {int(second): has_seen == "True" for second, has_seen in lines}


def test_no_job_is_skipped_in_a_gap_or_at_a_graceful_restart(cell: DaemonCell) -> None:
    begin_with(cell, "lambda due: [log(due), *(save() for _ in range(10))]")
    cell.now_us += 40 * SECOND_US
    assert order(cell, RESTART) == 200
    cell.now_us += 20 * SECOND_US
    assert len(logged(cell)) == 60


def test_no_job_is_skipped_or_sees_the_future_between_slow_commands(cell: DaemonCell) -> None:
    begin_with(cell, "log")
    cell.now_us += 5 * SECOND_US
    made_s = cell.now_us // SECOND_US
    assert [shell(cell, 'mkdir "$DATA/made"') for _ in range(2)] == [503, 200]
    cell.now_us += 5 * SECOND_US
    assert logged(cell) == {made_s + offset: offset > 0 for offset in range(-4, 6)}


@pytest.mark.long
def test_the_undo_of_a_command_costs_no_memory_and_no_job(cell: DaemonCell) -> None:
    begin_with(cell, "notes.append")
    for script, status in (('mkdir "$DATA/made"', 200), ('rmdir "$DATA/made"; sleep 9', 504)):
        cell.now_us += 5 * SECOND_US
        assert shell(cell, script) == status
    seconds, starts = ask(cell, "notes, STARTS.read_text()")
    assert (seconds, starts, crashes(cell)) == (list(range(seconds[0], cell.now_us // SECOND_US + 1)), "x", [])


def test_no_job_is_skipped_while_a_call_is_open(cell: DaemonCell) -> None:
    begin_with(cell, "log")
    ask(cell, "later(0, lambda: notes.append(call('a')))")
    cell.now_us += 3 * SECOND_US
    order(cell, RUN)
    cell.now_us += 3 * SECOND_US
    cell.start_gateway()
    cell.wait(3)
    assert through_gateway(cell, "call('b'), notes") == [("b", ["a"])]
    assert len(logged(cell)) == 12


def test_a_call_that_a_late_job_makes_does_not_seem_slow(cell: DaemonCell) -> None:
    begin(cell)
    ask(cell, "later(1, lambda: notes.extend([time.time(), call('a'), time.time()]))")
    cell.now_us += 30 * SECOND_US
    assert [order(cell, RUN), order(cell, RUN)] == [200, 200]
    cell.start_gateway()
    cell.wait(3)
    assert ask(cell, "notes[1], notes[2] - notes[0] < 3") == ("a", True)
