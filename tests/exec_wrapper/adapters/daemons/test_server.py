"""A kept server on two replicas, which must agree on everything. Source: docs/internals/rules/kept-servers.md."""

import re
import sys
from dataclasses import replace
from urllib.parse import quote

import pytest

from exec_wrapper.protocol.description import Process, Request
from exec_wrapper.protocol.operator_requests import (
    RESET,
    RESTART,
    RESTART_JOB,
    RESUME,
    RUN,
)
from exec_wrapper.protocol.wire import DAEMON_LOST, WARM_UP_FAILED
from exec_wrapper.service_adapter import SequencedUpdate
from replica_manager.protocol.requests import Outcome
from tests.exec_wrapper.adapters.daemons.conftest import DaemonCell, crashes, order, reply_to
from tests.exec_wrapper.adapters.daemons.kept_cell import ask, begin, post, through_gateway
from tests.exec_wrapper.adapters.outside.replicas import body

pytestmark = pytest.mark.slow


def test_the_memory_and_the_writes_of_the_start_last_through_a_graceful_restart(cell: DaemonCell) -> None:
    begin(cell)
    assert [ask(cell, f"notes.append('{number}') or len(notes)") for number in range(3)] == [1, 2, 3]
    assert ask(cell, "data.decode()", b"x" * 3_000_000) == "x" * 3_000_000
    assert order(cell, RESTART) == 200
    assert ask(cell, "notes, STARTS.read_text()") == (["0", "1", "2"], "xx")
    assert crashes(cell) == []


def test_a_timer_that_is_due_soon_fires_before_a_restart(cell: DaemonCell) -> None:
    begin(cell)
    ask(cell, "later(1, lambda: (DATA / 'late').write_text(str(time.time())))")
    assert order(cell, RESTART) == 200
    assert ask(cell, "float((DATA / 'late').read_text()) <= time.time()")


def test_timers_fire_at_their_times_however_many_requests_come(cell: DaemonCell) -> None:
    begin(cell)
    began_s = ask(cell, "later(900, lambda: notes.append(str(time.time())) or save()) or time.time()")
    assert not any(ask(cell, "notes") for _ in range(20))
    update_count = len(cell.updates)
    while cell.now_us < (began_s + 895) * 1e6:
        cell.now_us += 5_000_000
        order(cell, RUN)
    assert len(cell.updates) <= update_count + 1, "only the run in which the timer is due may have an update"
    cell.now_us += 6_000_000
    order(cell, RUN)
    assert began_s + 900 <= float(ask(cell, "SAVED.read_text()")) <= cell.now_us / 1e6


def test_timers_that_change_no_store_have_no_update_and_may_differ(cell: DaemonCell) -> None:
    begin(cell, codes=("", "time.sleep(0.01); [later(delay_s, time.time) for delay_s in range(1, 9)]"))
    assert order(cell, RUN) == 200
    for _ in range(10):
        cell.now_us += 1_000_000
        assert order(cell, RUN) == 200
    assert (len(cell.updates), ask(cell, "notes")) == (1, [])


def with_process(code: str, position: int = 1, **settings):
    def change(kept):
        processes = [*kept.processes]
        processes.insert(position, Process("helper", [sys.executable, "-S", "-c", code], **settings))
        return replace(kept, processes=processes)

    return change


@pytest.mark.parametrize("position", [0, 1])
def test_the_exit_of_any_process_stops_the_others_gracefully(cell: DaemonCell, position: int) -> None:
    begin(cell, change=with_process("import sys, time; time.sleep(5); sys.exit(3)", position))
    ask(cell, "notes.append('a')")
    cell.now_us += 6_000_000
    assert order(cell, RUN) == 200
    assert ask(cell, "notes, STARTS.read_text()") == (["a"], "xx")
    assert ["process helper has exited with status 3" in one for one in crashes(cell)] == [True]


@pytest.mark.parametrize("preload", [True, False])
def test_a_process_can_do_without_the_shim(cell: DaemonCell, preload: bool) -> None:
    code = "import os, time; os.mkdir(os.environ['DATA'] + '/' + str('LD_PRELOAD' in os.environ)); time.sleep(1e6)"
    begin(cell, change=with_process(code, preload=preload))
    assert ask(cell, f"(DATA / '{preload}').exists()")


def test_a_request_over_https_goes_to_the_address_for_it(cell: DaemonCell) -> None:
    code = "later(0, socketserver.ThreadingUnixStreamServer(sys.argv[1] + 's', Handler).serve_forever)"
    begin(cell, codes=[code] * 2, change=lambda kept: replace(kept, https_address=kept.http_address + "s"))
    plain = post("self.server is server")
    assert body(reply_to(cell, plain)) == "True"
    assert body(reply_to(cell, plain.replace(b"Host:", b"X-Forwarded-Proto: https\r\nHost:"))) == "False"


def warm_up_failure(cell: DaemonCell) -> str:
    return [one.text for one in cell.active[0].take_notices() if one.kind == WARM_UP_FAILED][-1]


def warming(*expressions: str):
    return lambda kept: replace(kept, warm_up=[Request("/" + quote(one)) for one in expressions])


def test_each_start_requests_the_warm_up_pages_and_reports_a_failure(cell: DaemonCell) -> None:
    is_late = "notes.append('a') or (503 if len(notes) < 3 else 200)"
    begin(cell, change=warming(is_late, "200 if SAVED.exists() else 500"))
    assert order(cell, RUN) == 200
    assert warm_up_failure(cell).endswith("500 returned status 500")
    assert [order(cell, RESTART), order(cell, RUN)] == [200, 200]
    assert (warm_up_failure(cell), ask(cell, "notes")) == ("", ["a"] * 4)


def test_a_warm_up_page_makes_its_call_once(cell: DaemonCell) -> None:
    begin(cell, change=warming("notes.append(call('a')) or 200"))
    assert order(cell, RUN) == 200
    cell.start_gateway()
    cell.wait(3)
    assert (ask(cell, "notes"), len(cell.sent), warm_up_failure(cell)) == (["a"], 1, "")


@pytest.mark.parametrize("is_client", [True, False])
def test_a_server_that_exits_before_it_listens_is_reported(cell: DaemonCell, is_client: bool) -> None:
    begin(cell, codes=["time.sleep(0.01); sys.exit(4)"] * 2)
    assert b"no-reply" in reply_to(cell, post("1")) if is_client else order(cell, RUN) == 200
    assert re.fullmatch(r"the server does not start: process \S+ has exited with status 4", warm_up_failure(cell))


def test_a_replica_that_has_missed_or_undone_a_request_abstains(cell: DaemonCell) -> None:
    begin(cell)
    first, second = cell.active
    ask(cell, "1")
    context = cell.context()
    update = first.execute(post("notes.append('a')"), context).update
    second.apply_updates([SequencedUpdate(context.sequence, update)], context.sequence)
    context = cell.context()
    assert second.execute(post("notes"), context) == (DAEMON_LOST, b"")
    assert body(first.execute(post("notes"), context).reply) == "['a']"
    first.rewind(context.sequence)
    first.apply_updates([], context.sequence)
    assert reply_to(cell, post("notes")) == DAEMON_LOST
    assert order(cell, RESET) == 200
    assert ask(cell, "notes, STARTS.read_text()") == ([], "xx")
    assert ["too few replicas" in one for one in crashes(cell)] == [True]


def test_no_request_starts_a_server_that_was_stopped_with_the_cell(cell: DaemonCell) -> None:
    begin(cell)
    ask(cell, "notes.append('a')")
    assert order(cell, "", RESTART_JOB) == 200
    cell.now_us += 30_000_000
    assert order(cell, RUN) == 200
    assert reply_to(cell, post("notes.append('b')")).startswith(b"HTTP/1.1 503 ")
    assert order(cell, RESUME) == 200
    assert ask(cell, "notes") == ["a"]


@pytest.mark.long
def test_a_reply_that_never_ends_costs_no_memory(cell: DaemonCell) -> None:
    begin(cell, timeout_ms=3000)
    assert b"late-reply" in reply_to(cell, post("notes.append('a') or time.sleep(1000)"))
    assert b"no-reply" in reply_to(cell, post("notes.append('b') or 1 / 0"))
    assert ask(cell, "time.sleep(1) or notes") == ["a", "b"]
    assert crashes(cell) == []


@pytest.mark.long
def test_a_run_that_fails_is_undone_and_the_next_request_starts_the_server(cell: DaemonCell) -> None:
    begin(cell, timeout_ms=3000)
    ask(cell, "notes.append('a') or save()")
    assert reply_to(cell, post("notes.append('b') or save() or any(iter(int, 1))")).startswith(b"HTTP/1.1 504 ")
    assert ask(cell, "notes, STARTS.read_text()") == (["a"], "xx")
    assert ["service-timeout" in one for one in crashes(cell)] == [True]


def test_a_request_goes_on_after_each_call_while_others_wait(cell: DaemonCell) -> None:
    begin(cell)
    cell.start_gateway()
    first = "notes.append('before') or notes.extend([call('a'), call('b')]) or list(notes)"
    assert through_gateway(cell, first, "notes + [call('c')]", "len(notes)") == [
        ["before", "a", "b"],
        ["before", "a", "b", "c"],
        3,
    ]
    assert ([one.item.body for one in cell.sent], cell.void_count, crashes(cell)) == ([b"a", b"b", b"c"], 0, [])


def test_a_call_in_the_background_delays_no_request(cell: DaemonCell) -> None:
    begin(cell)
    ask(cell, "later(0, lambda: notes.append(call('a')))")
    assert ask(cell, "notes") == []
    assert order(cell, RESTART) == 202
    cell.start_gateway()
    waiting = "[time.sleep(0.01) for _ in iter(lambda: len(notes), 1)] and notes"
    assert through_gateway(cell, waiting) == [["a"]]
    assert (len(cell.sent), order(cell, RESTART), crashes(cell)) == (1, 200, [])


@pytest.mark.long
def test_an_abandoned_call_costs_no_memory(cell: DaemonCell) -> None:
    begin(cell)
    assert b"needs-gateway" in reply_to(cell, post("notes.append('before') or notes.append(call('a'))"))
    assert order(cell, RUN) == 503
    cell.now_us += 200_000_000
    assert [order(cell, RUN), order(cell, RUN)] == [503, 200]
    assert ask(cell, "notes") == ["before", "failed"]


TRANSACTIONS = """
import sqlite3
def in_transaction(action):
    database = sqlite3.connect(DATA / 'db.sqlite3', isolation_level=None)
    database.execute('BEGIN IMMEDIATE')
    action()
    database.close()
answered = threading.Event()
"""


@pytest.mark.parametrize("action", ["call('refused')", "time.sleep(0.01)"])
def test_a_transaction_does_not_disturb_a_parked_call(cell: DaemonCell, action: str) -> None:
    begin(cell, codes=[TRANSACTIONS] * 2)
    ask(cell, "later(0, lambda: notes.extend([call('a'), call('b')]))")
    ask(cell, f"in_transaction(lambda: {action})")
    cell.start_gateway()
    cell.wait(5)
    assert (ask(cell, "notes"), [one.item.body for one in cell.sent]) == (["a", "b"], [b"a", b"b"])


def test_no_other_call_gets_the_answer_that_a_transaction_has_waited_for_in_vain(cell: DaemonCell) -> None:
    begin(cell, codes=[TRANSACTIONS] * 2)
    ask(cell, "later(0, lambda: notes.extend([call('a'), answered.set() or time.sleep(0.001) or call('b')]))")
    ask(cell, "later(0, lambda: in_transaction(lambda: answered.wait())) or time.sleep(0)")
    ask(cell, "1")
    cell.start_gateway()
    cell.wait(5)
    assert ask(cell, "notes") == ["failed", "b"]


def test_a_server_that_saves_and_exits_just_before_a_request_keeps_its_writes(cell: DaemonCell) -> None:
    begin(cell)
    ask(cell, "notes.append('a') or later(0.1, lambda: save() or os._exit(0))")
    cell.now_us += 200_000
    assert b"service-down" in reply_to(cell, post("notes"))
    assert ask(cell, "notes") == ["a"]


def test_a_server_that_does_not_listen_for_a_moment_keeps_its_memory(cell: DaemonCell) -> None:
    begin(cell, codes=["here, away = sys.argv[1], sys.argv[1] + '~'"] * 2)
    ask(cell, "notes.append('a') or os.rename(here, away) or later(0.1, lambda: os.rename(away, here))")
    assert b"service-down" in reply_to(cell, post("notes"))
    cell.now_us += 200_000
    assert (ask(cell, "notes"), crashes(cell)) == (["a"], [])


def test_requests_that_were_ordered_during_a_wait_see_different_times(cell: DaemonCell) -> None:
    begin(cell)
    ask(cell, "time.sleep(0.5)")
    assert len({ask(cell, "time.time_ns() // 1_000_000") for _ in range(5)}) == 5


def test_each_process_gets_its_own_stop_signal(cell: DaemonCell) -> None:
    code = "import os, signal; signal.signal(signal.SIGQUIT, lambda *_: os.mkdir(os.environ['DATA'] + '/quit'))"
    begin(cell, change=with_process(code + "; signal.pause()", stop_signal="SIGQUIT"))
    ask(cell, "notes.append('a')")
    assert order(cell, RESTART) == 200
    assert ask(cell, "notes, (DATA / 'quit').exists()") == (["a"], True)


def test_the_draws_of_a_launcher_do_not_shift_those_of_the_server(cell: DaemonCell) -> None:
    launcher = "import subprocess, sys; subprocess.run([sys.executable, '-c', 'import os; os.urandom(33)']); "
    begin(cell, codes=[cold + "import os; secret = os.urandom(33)" for cold in (launcher, "")])
    assert len(ask(cell, "secret")) == 33


def test_the_addresses_of_pythons_objects_are_random_only_in_their_high_bits(cell: DaemonCell) -> None:
    begin(cell, codes=["things = [object() for _ in range(200_000)]"] * 3)
    assert ask(cell, "{id(one) % 2**32 >> 26 for one in things}, len({id(one) >> 32 for one in things})") == ({0}, 1)
    assert cell.decide(post("id(things[-1]) >> 32"))[0] is Outcome.VOID
