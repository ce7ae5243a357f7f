"""A master that watches the heartbeat of a kept worker has no reason to kill it. Its memory would be lost."""

from dataclasses import replace

import pytest

from exec_wrapper.protocol.operator_requests import RUN
from tests.exec_wrapper.adapters.daemons.conftest import DaemonCell, crashes, order, reply_to
from tests.exec_wrapper.adapters.http.conftest import get
from tests.exec_wrapper.adapters.http.event_loops import GUNICORN
from tests.exec_wrapper.adapters.outside.replicas import body
from tests.needs import need
from tests.tiers import long

pytestmark = pytest.mark.slow

PYTHON = """
import itertools
numbers = itertools.count(1)
def app(request, start):
    text = b"%d" % next(numbers)
    start("200 OK", [("Content-Length", str(len(text)))])
    return [text]
"""
UP_TO_GUNICORN_20 = """
import os, time
from gunicorn.workers.workertmp import WorkerTmp
WorkerTmp.notify = lambda self: os.fchmod(self.fileno(), 0)
WorkerTmp.last_update = lambda self: os.fstat(self.fileno()).st_ctime - time.time() + time.monotonic()
"""
RUBY = 'count = 0; run ->(request) { [200, {"content-length" => "1"}, [(count += 1).to_s]] }'
COMMANDS = {
    "gunicorn": GUNICORN,
    "gunicorn 20": [*GUNICORN, "--config=former.py"],
    "shell": ["sh", "-c", '"$@" --timeout=0; exit', "sh", *GUNICORN],
    "puma": ["puma", "--bind=unix://SOCKET", "--workers=1", "--environment=production"],
    "unicorn": ["unicorn", "--listen=SOCKET", "--env=none"],
}


def begin(cell: DaemonCell, server: str) -> None:
    need(COMMANDS[server][0])
    for name, text in (("page.py", PYTHON), ("former.py", UP_TO_GUNICORN_20), ("config.ru", RUBY)):
        (cell.root / name).write_text(text)
    for plain in (cell.describe(), cell.describe()):
        command = [word.replace("SOCKET", plain.http_address.removeprefix("unix:")) for word in COMMANDS[server]]
        process = replace(plain.processes[0], command=command, working_directory=str(cell.root))
        cell.active.append(cell.start(replace(plain, processes=[process], read_prefixes=[], keeps_server=True)))


def count_after(cell: DaemonCell, pauses_s: list[int]) -> str:
    for pause_s in pauses_s:
        cell.now_us += pause_s * 1_000_000
        assert order(cell, RUN) in (200, 202)
    return body(reply_to(cell, get("/")))


@pytest.mark.parametrize("server", [long("gunicorn"), "gunicorn 20", long("puma"), long("unicorn")])
def test_a_worker_lives_on_while_time_passes(cell: DaemonCell, server: str) -> None:
    begin(cell, server)
    assert [count_after(cell, []), count_after(cell, [9] * 15), crashes(cell)] == ["1", "2", []]


@pytest.mark.parametrize("server", ["gunicorn", long("gunicorn 20"), long("puma"), long("unicorn")])
def test_a_worker_lives_on_after_the_server_was_frozen_for_minutes(cell: DaemonCell, server: str) -> None:
    begin(cell, server)
    assert [count_after(cell, []), count_after(cell, [6, 200, 1, 6]), crashes(cell)] == ["1", "2", []]


def test_a_server_under_a_shell_lives_on_after_weeks(cell: DaemonCell) -> None:
    begin(cell, "shell")
    assert [count_after(cell, []), count_after(cell, [16 * 86_400, 1]), crashes(cell)] == ["1", "2", []]
