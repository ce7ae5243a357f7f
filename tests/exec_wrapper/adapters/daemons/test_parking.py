"""The daemons that a container starts by itself run inside ordered requests, whatever starts them."""

from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest

from exec_wrapper.protocol.wire import BACKGROUND_SKIPPED, STRAY_CHANGE
from tests.containers.local_images import PYTHON, Files
from tests.exec_wrapper.adapters.container.conftest import SERVER, Box, box  # noqa: F401
from tests.exec_wrapper.adapters.daemons.conftest import DaemonCell
from tests.exec_wrapper.adapters.outside.replicas import KEY
from tests.tiers import long

pytestmark = pytest.mark.slow

MANAGERS = (*PYTHON, "busybox", "cron", "s6", "supervisor", "tzdata", "uwsgi-core", "uwsgi-plugin-python3")
POLLER = """\
import os, pathlib, sys, time
if "--detach" in sys.argv and os.fork():
    sys.exit()
while True:
    for job in pathlib.Path("/data").glob("*.job"):
        job.with_suffix(".done").write_text(f"{os.getuid()} {os.getcwd()} {os.environ['COLOUR']}")
        job.unlink()
    time.sleep(1)
"""
RUN = "env COLOUR=red gosu app python3 /app/poller.py"
SUPERVISORD = f"""\
[supervisord]
nodaemon=true
logfile=/dev/null
logfile_maxbytes=0
pidfile=/tmp/pid
[program:web]
command={SERVER}
[program:poller]
command=python3 /app/poller.py
user=app
environment=COLOUR=red
"""
STARTS: dict[str, tuple[str, Files]] = {
    "shell": (f"{RUN} &\nexec {SERVER}", {}),
    "detached": (f"{RUN} --detach\nexec {SERVER}", {}),
    "supervisord": ("exec supervisord -c /etc/all.conf", {"etc/all.conf": SUPERVISORD}),
    "supervisord-with-port": (
        "exec supervisord -c /etc/all.conf",
        {"etc/all.conf": SUPERVISORD + "[inet_http_server]\nport=127.0.0.1:9001\n"},
    ),
    "s6": (
        "exec s6-svscan /srv",
        {"srv/web/run": f"#!/bin/sh\ncd /app; exec {SERVER}", "srv/poller/run": f"#!/bin/sh\ncd /app; exec {RUN}"},
    ),
    "before-uwsgi": (f"{RUN} &\nexec uwsgi-core -M --plugin python313 --http-socket :80 -w main", {}),
    "uwsgi": (f"exec uwsgi-core -M --plugin python313 --http-socket :80 -w main --attach-daemon '{RUN}'", {}),
}
Begin = Callable[..., DaemonCell]


@pytest.fixture
def begin(box: Box, cell: DaemonCell) -> Begin:  # noqa: F811
    def start(script: str, files: Files, packages: tuple[str, ...], **changes: Any) -> DaemonCell:
        keys = [KEY.public_key().public_bytes_raw().hex()]
        plain = box.describe(
            script, {"app/poller.py": POLLER, **files}, packages=packages, gateway_keys=keys, **changes
        )
        cell.active = [box.start(replace(plain, container=replace(plain.container, runs_daemons=True))).adapter]
        cell.start_gateway()
        return cell

    return start


@pytest.mark.parametrize("starter", ["shell", *map(long, list(STARTS)[1:])])
def test_a_daemon_runs_only_in_its_runs_and_as_it_was_started(begin: Begin, starter: str):
    cell = begin(*STARTS[starter], PYTHON if starter == "shell" else MANAGERS)
    assert [one.name for one in cell.active[0]._description.container.lasting] == ["poller"]
    for number in range(2):
        cell.ask(f"Path('/data/{number}.job').touch() or time.sleep(1.5)")
        assert not cell.ask(f"Path('/data/{number}.done').exists()")
        cell.wait(3)
        assert cell.ask(f"repr(Path('/data/{number}.done').read_text())") == "1000 /app red"
    assert not [one for one in cell.active[0].take_notices() if one.kind in (STRAY_CHANGE, BACKGROUND_SKIPPED)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("program", "table", "user"),
    [("cron", "etc/cron.d/jobs", "root "), ("busybox crond -c /crontabs", "crontabs/root", "")],
)
@pytest.mark.parametrize("stop_s", [98, 100.1, 101.3])
def test_a_crontab_runs_once_at_its_times_in_the_zone_of_the_image(
    begin: Begin, program: str, table: str, user: str, stop_s: float
) -> None:
    lines = f"* * * * * {user}date +\\%H:\\%M >>/data/minutes\n2 9 * * * {user}date +\\%Z >>/data/daily\n"
    lines += f"@reboot {user}echo start >>/data/starts\n" * bool(user)
    lines = lines if user else lines.replace("\\%", "%")
    files = {table: lines, "etc/localtime": {"type": b"2", "linkname": "/usr/share/zoneinfo/Asia/Tokyo"}}
    rules = "".join(f"{kind} required pam_permit.so\n" for kind in ("auth", "account", "session"))
    pam = dict.fromkeys(["etc/pam.d/cron", "etc/pam.d/other"], rules)
    pam["etc/pam.d/cron"] += "session required pam_loginuid.so\n"
    cell = begin(f"{program}\nexec {SERVER}", files | pam, MANAGERS)
    cell.now_us = int(datetime(2031, 5, 5, 0, 0, 20, tzinfo=UTC).timestamp()) * 10**6
    cell.start_gateway()
    cell.wait(stop_s)
    cell.stop_daemons()  # It is about 9:02.
    cell.wait(130)
    assert cell.ask("Path('/data/minutes').read_text().split()") == ["09:01", "09:02", "09:03", "09:04"]
    assert cell.ask("Path('/data/daily').read_text().split()") == ["JST"]
    assert not cell.notices(BACKGROUND_SKIPPED)
    if user:
        assert cell.ask("Path('/data/starts').read_text().count('start')") == 3, "the build and two lives"


@pytest.mark.long
def test_programs_with_one_command_line_are_told_apart_and_get_their_signals(begin: Begin) -> None:
    worker = """if True:
        import os, signal, sys, time
        def note(text): open("/data/" + os.environ["QUEUE"], "a").write(f"{text} ")
        for one in (signal.SIGINT, signal.SIGTERM): signal.signal(one, lambda number, _: sys.exit(note(number) and 0))
        signal.signal(signal.SIGUSR1, lambda *_: note("woken"))
        open("/data/ids", "a").write(f"{os.getpid()} ")
        note("start"), time.sleep(1e6)
    """
    program = "[program:{0}]\nstopasgroup=true\ncommand={2}\nenvironment=QUEUE={0}\nstopsignal={1}\n"
    command = "sh -c 'echo $$ >/tmp/$QUEUE.pid; exec python3 /app/work.py'"
    settings = (
        SUPERVISORD
        + program.format("mail", "INT", "sh -c 'python3 /app/work.py && true'")
        + program.format("billing", "TERM", command)
    )
    files = {"etc/all.conf": settings, "app/work.py": worker}
    cell = begin(STARTS["supervisord"][0], files, MANAGERS)
    cell.ask("[Path('/data', one).unlink(missing_ok=True) for one in ('mail', 'billing', 'ids')]")
    cell.wait(3)
    cell.ask("[__import__('os').kill(int(Path('/tmp/billing.pid').read_text()), 10)]")
    cell.wait(3)
    cell.stop_daemons()
    notes = cell.ask("[Path('/data', one).read_text() for one in ('mail', 'billing')]")
    assert notes == ["start 2 ", "start woken 15 "]
    assert cell.ask("len(set(Path('/data/ids').read_text().split()))") == 2


@pytest.mark.long
@pytest.mark.parametrize("line", [f"{RUN} | python3 -c 'input()'", f"tail -f /dev/null | {RUN}"])
def test_a_pipeline_is_named_and_not_taken_apart(begin: Begin, caplog: pytest.LogCaptureFixture, line: str) -> None:
    cell = begin(f"{line} &\nexec {SERVER}", {}, PYTHON)
    assert cell.active[0]._description.container.lasting == []
    assert "cannot run poller in its pipeline" in caplog.text


@pytest.mark.long
def test_a_stop_by_the_container_is_reported(begin: Begin) -> None:
    cell = begin(f"{RUN} &\necho $! >/tmp/pid\nexec {SERVER}", {}, PYTHON)
    cell.wait(2)
    cell.ask("[__import__('os').kill(int(Path('/tmp/pid').read_text()), 15)]")
    cell.wait(2)
    assert "has stopped daemon poller" in cell.notices(BACKGROUND_SKIPPED)[0]


@pytest.mark.long
def test_a_daemon_that_waits_for_its_log_is_not_idle(begin: Begin) -> None:
    """The output fills the pipe many times. A run that ended there would end elsewhere on each replica."""
    talker = POLLER.replace("        job.with", "        print('.' * 20_000_000, flush=True)\n        job.with")
    cell = begin(STARTS["shell"][0], {"app/poller.py": talker}, PYTHON)
    cell.wait(1)
    cell.ask("Path('/data/0.job').touch() or 0")
    cell.wait(2)
    assert cell.ask("Path('/data/0.done').exists()")
