"""Messages between a server, a daemon, commands and jobs. Source: docs/internals/rules/daemons.md, Z10."""

import sys
from dataclasses import replace
from functools import partial

import pytest

from exec_wrapper.protocol.description import Command, Worker
from exec_wrapper.protocol.operator_requests import COMMAND, RESTART, RUN, OperatorRequest
from replica_manager.protocol.requests import Outcome
from tests.exec_wrapper.adapters.daemons.conftest import HERE, DaemonCell, crashes, order, reply_to
from tests.exec_wrapper.adapters.outside.replicas import request

pytestmark = [pytest.mark.slow, pytest.mark.long]

PROGRAM = [sys.executable, str(HERE / "message_site.py")]
SITE = "__import__('message_site')."
WAYS = {"redis": "resp2 resp3 pattern pop", "postgresql": "notify"}


def begin(cell: DaemonCell, backend: str, is_kept: bool = True) -> None:
    workers = [Worker(Command("jobs", [*PROGRAM, "job"]), "", ["tasks"])] * (backend == "redis")
    cell.describe = partial(cell.describe, commands=[Command("send", PROGRAM)], workers=workers)
    cell.keeps_server = is_kept
    cell.begin(backend, PROGRAM, WAYS=WAYS[backend])
    if is_kept:
        cell.ask(SITE + "serve() and 0")
    pass_time(cell, 2)


def pass_time(cell: DaemonCell, seconds: float = 0.5) -> None:
    for _ in range(round(2 * seconds)):
        cell.wait(0.5)
        while cell.keeps_server and order(cell, RUN) == 202:
            pass


def command(*arguments: str) -> bytes:
    return OperatorRequest(COMMAND, "send", list(arguments)).encode()


def require_heard(cell: DaemonCell, *texts: str) -> None:
    """Look at the file, since a request would itself let the server run."""
    for replica in cell.active:
        path = replica.description.environment["DATA"] + "/heard"
        with open(path) as file:
            lines = [line.split() for line in file]
        for way in replica.description.environment["WAYS"].split():
            assert [text for own, text in lines if own == way] == list(texts), way


@pytest.mark.parametrize("backend", WAYS)
def test_a_kept_server_and_its_daemon_get_the_messages_of_kept_requests_once(cell: DaemonCell, backend: str) -> None:
    begin(cell, backend)
    assert set(cell.ask(SITE + "send_all('server', 'own')")) == {1}
    require_heard(cell, "own")
    cell.ask(SITE + "send_all('daemon', 'there')")
    require_heard(cell, "own", "there!")
    reply_to(cell, command("server", "first"))
    assert b"Nothing was changed" in reply_to(cell, command("server", "crashed", "os.kill(os.getpid(), 9)"))
    cell.lies_in = lambda payload, update: b"void" in payload
    assert cell.decide(command("server", "void"))[0] is Outcome.VOID
    reply_to(cell, command("daemon", "second"))
    pass_time(cell)
    require_heard(cell, "own", "there!", "first", "second!")
    cell.ask(f"[{SITE}send_all('daemon', '%7000d' % number) for number in range(100)] and 0")
    pass_time(cell, 2)
    require_heard(cell, "own", "there!", "first", "second!", *(f"{number}!" for number in range(100)))
    assert (cell.void_count, crashes(cell)) == (1, [])


def test_a_job_reaches_the_server_and_a_replica_without_it_counts_the_receivers(cell: DaemonCell) -> None:
    begin(cell, "redis")
    cell.ask("push('tasks', 'job')")
    pass_time(cell, 2)
    require_heard(cell, "job")
    old, new = cell.active[0], cell.fresh()
    new.set_state(old.cursor() - 1, 1, iter(old.state()))
    cell.ask("0")
    new.apply_updates(cell.updates[-1:], old.cursor() - 1)
    cell.active.append(new)
    assert b"[1, 1, 1, 1]" in reply_to(cell, command("server", "command"))
    cell.active.pop()
    while order(cell, RESTART) == 202:
        pass
    require_heard(cell, "job", "command")
    assert b"[0, 0, 0, 1]" in reply_to(cell, command("server", "nobody"))


def test_the_daemon_of_a_replaceable_server_gets_the_messages_in_applied_updates(cell: DaemonCell) -> None:
    begin(cell, "redis", is_kept=False)
    assert b"ResponseError" in reply_to(cell, request("db().execute_command('SUBSCRIBE', 'a')"))
    passive = cell.active.pop()
    assert cell.ask(SITE + "send_all('daemon', 'applied')") == [1, 1, 1, 1]
    passive.apply_updates(cell.updates[-1:], cell.updates[-1].sequence)
    cell.active.append(passive)
    cell.wait(2)
    assert (cell.rows("server"), cell.void_count) == (["applied!"], 0)


def test_a_daemon_that_has_crashed_or_was_removed_is_no_receiver(cell: DaemonCell) -> None:
    begin(cell, "redis", is_kept=False)
    publish = "db().publish('resp2daemon', 'text')"
    assert cell.ask(publish) == 1
    old, describe = cell.active[0], cell.start
    cell.start = lambda description: describe(replace(description, daemons=[]))
    new = cell.fresh()
    new.set_state(old.cursor() - 1, 1, iter(old.state()))
    cell.lies_in = lambda payload, update: b'"work"' in payload and b"void" not in payload
    pass_time(cell, 3)
    assert cell.ask(publish) == 0
    cell.active = [new]
    assert cell.ask(publish) == 0


def test_a_subscriber_that_polls_gets_more_than_its_socket_holds_in_one_run(cell: DaemonCell) -> None:
    cell.keeps_server = True
    cell.begin("redis")
    cell.ask("remembered.update(got=[], reader=db().pubsub()) or remembered['reader'].subscribe('a')")
    poll = (
        "lambda: [remembered['got'].append(remembered['reader'].get_message()) or time.sleep(0.01) for _ in range(99)]"
    )
    cell.ask(f"[db().publish('a', 'x' * 500_000) for _ in range(40)] and in_thread({poll})")
    cell.now_us += 2_000_000
    assert cell.ask("sum(bool(one) for one in remembered['got'])") == 1 + 40
