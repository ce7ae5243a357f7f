"""Management commands beside a kept server, which is frozen meanwhile."""

import sys
import tempfile
from dataclasses import replace

import pytest

from exec_wrapper.protocol.description import Command, OutsideRule
from exec_wrapper.protocol.operator_requests import COMMAND, RESET, OperatorRequest
from exec_wrapper.protocol.outside_messages import LOOKUP
from exec_wrapper.protocol.wire import DAEMON_LOST
from tests.exec_wrapper.adapters.daemons.conftest import DaemonCell, crashes, order, reply_to
from tests.exec_wrapper.adapters.daemons.kept_cell import ask, begin, post
from tests.exec_wrapper.adapters.outside.replicas import HOST

pytestmark = pytest.mark.slow

PRELUDE = """
import os, socket, sys, urllib.request
os.chdir(os.environ["DATA"])
def send(request):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(sys.argv[1])
        connection.sendall(request)
def crash():
    os.kill(os.getpid(), 9)
eval(sys.argv[2])
"""


def with_command(kept):
    program = [sys.executable, "-S", "-c", PRELUDE, kept.http_address.removeprefix("unix:")]
    lookup = OutsideRule(f"http://{HOST}/look", ["GET"], LOOKUP)
    return replace(kept, commands=[Command("do", program)], outside=[lookup])


def command(cell: DaemonCell, code: str) -> bytes:
    return reply_to(cell, OperatorRequest(COMMAND, "do", [code]).encode())


def test_the_server_gets_only_the_requests_of_commands_that_are_kept(cell: DaemonCell) -> None:
    begin(cell, change=with_command)
    ask(cell, "notes")
    assert b"Nothing was changed" in command(cell, f"send({post('notes.append(1)')!r}), crash()")
    assert command(cell, f"send({post('notes.append(2)')!r})").startswith(b"HTTP/1.1 200")
    command(cell, "crash()")
    assert ask(cell, "notes") == [2]


def test_a_failed_command_spares_a_server_that_has_a_temporary_file(cell: DaemonCell) -> None:
    begin(cell, codes=["import tempfile; own = tempfile.TemporaryFile(dir=DATA)"] * 2, change=with_command)
    ask(cell, "notes.append('a')")
    command(cell, "open('file', 'w').close(), crash()")
    assert (ask(cell, "notes"), crashes(cell)) == (["a"], [])


def test_a_failed_command_empties_only_the_cache_that_it_has_rewritten(cell: DaemonCell) -> None:
    begin(cell, codes=[""], change=with_command)
    with tempfile.TemporaryDirectory(dir="/var/tmp") as pages, tempfile.TemporaryDirectory(dir="/var/tmp") as uploads:
        ask(cell, f"[Path(path).write_text('a') for path in ('{pages}/version', '{pages}/old', '{uploads}/part')]")
        command(cell, f"open('{pages}/version', 'w').close(), crash()")
        assert ask(cell, f"os.listdir('{pages}'), os.listdir('{uploads}')") == ([], ["part"])


def test_a_server_never_writes_to_a_file_that_the_undo_of_a_waiting_command_has_replaced(cell: DaemonCell) -> None:
    begin(cell, codes=["log = open(DATA / 'log', 'a', buffering=1)"] * 2, change=with_command)
    ask(cell, "log.write('a\\n')")
    command(cell, f"os.remove('log'), urllib.request.urlopen('http://{HOST}/look')")
    if reply_to(cell, post("log.write('b\\n')")) == DAEMON_LOST:
        order(cell, RESET)
        ask(cell, "log.write('b\\n')")
    assert ask(cell, "(DATA / 'log').read_text()") == "a\nb\n"
