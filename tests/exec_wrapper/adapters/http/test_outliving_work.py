"""Nothing outlives a request of a synchronous worker: it ends before the reply, or the request is refused."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from exec_wrapper.adapter_contract import state_parts
from exec_wrapper.adapters import offline
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.http import first_start
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol.description import Barrier, Description, Request
from tests.exec_wrapper.adapters.http.conftest import Sites, execute, execute_within, get
from tests.exec_wrapper.adapters.http.event_loops import GUNICORN, describe, repeatable
from tests.needs import need, static_busybox
from tests.tiers import long

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
"""A test that waits for a request's timeout would not end."""
PYTHON = """
import concurrent.futures, ctypes, multiprocessing, os, queue, select, signal, subprocess, threading, time
from pathlib import Path
from urllib.parse import unquote

def write(*_):
    Path(os.environ["NOTES"], "late").write_text(os.urandom(8).hex())
def thread(work):
    threading.Thread(target=work, daemon=True).start()
def forever(work):
    while True:
        work()
def alarm(*times_s):
    signal.signal(signal.SIGALRM, write), signal.setitimer(signal.ITIMER_REAL, *times_s)
def await_timerfd(length_ms):
    file = libc.timerfd_create(time.CLOCK_MONOTONIC, 0)
    libc.timerfd_settime(file, 0, (ctypes.c_long * 4)(0, 0, 0, length_ms * 10**6), None)
    os.read(file, 8)
def posix_timer(length_s, clock=time.CLOCK_MONOTONIC):
    signal.signal(signal.SIGALRM, write), libc.timer_create(clock, None, ctypes.byref(timer := ctypes.c_void_p()))
    libc.timer_settime(timer, 0, (ctypes.c_long * 4)(0, 0, *divmod(int(length_s * 1e9), 10**9)), None)
    return timer
def tell_helper(line):
    print(line, file=helper.stdin, flush=True)

libc = ctypes.CDLL(None)
jobs, pool = queue.Queue(), concurrent.futures.ThreadPoolExecutor(1)
if not os.environ.get("ALONE"):
    thread(lambda: forever(lambda: jobs.get()()))
    script = 'while read -r line; do eval "$line"; done'
    helper = subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, text=True)
eval(os.environ.get("START", "0"))

def app(request, start):
    eval(unquote(request["QUERY_STRING"]) or "0")
    start("200 OK", [])
    return [b"ok"]
"""
RUBY = """
require "cgi"
require "timeout"
JOBS = Queue.new
Thread.new { loop { JOBS.pop.call } }
Object.define_method(:write) { File.write("#{ENV["NOTES"]}/late", rand) }
eval ENV.fetch("START", "")
run ->(request) { eval CGI.unescape(request["QUERY_STRING"]); [200, {}, ["ok"]] }
"""
PERL = """
sub note { open my $file, ">", "$ENV{NOTES}/late"; print $file "x" }
sub { eval($_[0]{QUERY_STRING} =~ s/%20/ /gr); [200, [], ["ok"]] }
"""
COMMANDS = {
    "gunicorn": [*GUNICORN, "--timeout=0"],
    "preloading": [*GUNICORN, "--preload"],
    "gthread": [*GUNICORN, "--worker-class=gthread"],
    "unicorn": ["unicorn", "--listen=SOCKET"],
    "starman": ["starman", "--listen=SOCKET", "--workers=1"],
}


def site(sites: Sites, server: str = "gunicorn", **variables: str) -> Description:
    need(COMMANDS[server][0])
    for name, text in (("page.py", PYTHON), ("config.ru", RUBY), ("app.psgi", PERL)):
        (sites.root / name).write_text(text)
    description = describe(sites, COMMANDS[server], sites.root, request_timeout_ms=HOUR_MS)
    return replace(description, barrier=Barrier(), environment=description.environment | variables)


def path(code: str) -> str:
    return "/?" + code.replace(" ", "%20")


def is_refused(adapter: GenericAdapter, code: str, timeout_ms: int = HOUR_MS) -> bool:
    before = state_parts(adapter)
    reply, update = execute_within(adapter, get(path(code)), timeout_ms)
    is_undone = (update, state_parts(adapter)) == (b"", before)
    return is_undone and b"X-Spare-Error: work-not-finished" in reply and b'server = "kept"' in reply


@pytest.fixture(scope="module")
def gunicorn(shim_library: str) -> Iterator[GenericAdapter]:
    sites = Sites(shim_library)
    yield sites.start(site(sites))
    sites.close()


@pytest.fixture(autouse=True)
def _short_quiet(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(first_start, "QUIET_S", 0.1)


@pytest.mark.parametrize(
    "code",
    [
        "threading.Timer(0.2, write).start()",
        long("threading.Timer(7, write).start()"),
        "thread(lambda: (select.select([os.pipe()[0]], [], [], 0.2), write()))",
        "jobs.put(lambda: (threading.Event().wait(0.2), write()))",
        "pool.submit(lambda: (time.sleep(0.2), write()))",
        "tell_helper('sleep 0.2; echo x >$NOTES/late')",
        "alarm(0.2)",
        "posix_timer(0.2)",
        "thread(lambda: (await_timerfd(200), write()))",
    ],
)
def test_what_a_request_starts_or_wakes_belongs_to_it(gunicorn: GenericAdapter, code: str) -> None:
    sequence = gunicorn.cursor()
    assert b"late" in repeatable(gunicorn, path(code)).update
    gunicorn.rewind(sequence)


@pytest.mark.parametrize(
    "code",
    [
        "threading.Timer(9000, write).start()",
        "jobs.put(lambda: time.sleep(9000))",
        "tell_helper('sleep 9000')",
        "signal.alarm(9000)",
        "alarm(9000, 9000)",
        "posix_timer(9000), libc.timer_delete(posix_timer(1)), signal.alarm(0)",
        "thread(lambda: (libc.prctl(15, b'TimeoutSweeper'), time.sleep(9000)))",
    ],
)
def test_a_request_is_refused_at_once_if_its_work_wakes_up_too_late(gunicorn: GenericAdapter, code: str) -> None:
    assert is_refused(gunicorn, f"write(), {code}")
    assert execute(gunicorn, get("/")).reply.endswith(b"ok")


@pytest.mark.long
def test_a_child_that_waits_for_a_posix_timer_is_not_left_behind(gunicorn: GenericAdapter) -> None:
    assert is_refused(gunicorn, "subprocess.Popen('timeout 9000 cat; :', shell=True, stdin=os.pipe()[0])", 2000)


def test_a_timer_that_is_cancelled_does_no_harm(gunicorn: GenericAdapter) -> None:
    code = "(lambda late: (late.start(), threading.Timer(0.1, late.cancel).start()))(threading.Timer(9000, write))"
    code += ", libc.timer_delete(posix_timer(9000)), posix_timer(9000, time.CLOCK_PROCESS_CPUTIME_ID)"
    reply, update = execute(gunicorn, get(path(f"{code}, signal.alarm(9000), signal.alarm(0)")))
    assert (reply.endswith(b"ok"), update) == (True, b"")


def test_the_alarm_of_a_worker_without_threads_belongs_to_its_request(sites: Sites) -> None:
    adapter = sites.start(site(sites, ALONE="1"))
    assert b"late" in repeatable(adapter, path("alarm(0.2)")).update
    assert is_refused(adapter, "alarm(0.2, 0.2)")
    assert is_refused(adapter, "posix_timer(9000)")
    assert is_refused(adapter, "os.timerfd_settime(os.timerfd_create(time.CLOCK_MONOTONIC), initial=9000)", 1000)


@pytest.mark.long
def test_work_that_goes_on_is_refused_at_the_timeout(gunicorn: GenericAdapter) -> None:
    assert is_refused(gunicorn, "thread(lambda: forever(lambda: threading.Event().wait(0.5)))", 3000)
    assert is_refused(gunicorn, f"subprocess.Popen(['{static_busybox()}', 'sleep', '9000'])", 3000)


@pytest.mark.long
def test_a_thread_that_is_older_than_the_request_lets_none_succeed(sites: Sites) -> None:
    assert is_refused(sites.start(site(sites, START="thread(lambda: time.sleep(9000))")), "write()", 3000)


@pytest.mark.long
def test_ruby_s_threads_are_awaited_except_that_of_timeout(sites: Sites) -> None:
    adapter = sites.start(site(sites, "unicorn"))
    for code in ("JOBS << proc { sleep 0.2; write }", "Timeout.timeout(9000) { sleep 0.1; write }"):
        assert b"late" in repeatable(adapter, path(code)).update
    assert is_refused(adapter, "write; Thread.new { sleep 9000 }")


@pytest.mark.long
def test_perl_s_children_are_awaited(sites: Sites) -> None:
    adapter = sites.start(site(sites, "starman"))
    assert b"late" in repeatable(adapter, path("fork or sleep(1), note(), exec 'true'")).update
    assert is_refused(adapter, "note(); fork or sleep 9000")


@pytest.mark.parametrize(
    ("server", "start"),
    [
        ("gunicorn", "thread(lambda: forever(lambda: (time.sleep(1), write())))"),
        long("gunicorn", "threading.Timer(9000, write).start()"),
        long("gunicorn", "alarm(9000, 9000)"),
        long("gunicorn", "subprocess.Popen(['sleep', '9000'])"),
        long("preloading", "thread(lambda: time.sleep(9000))"),
        long("preloading", "os.fork() or time.sleep(9000)"),
        long("unicorn", "Thread.new { loop { sleep 60; write } }"),
    ],
)
def test_the_build_refuses_a_start_that_leaves_a_timer(sites: Sites, server: str, start: str) -> None:
    description = site(sites, server, START=start)
    (process,) = description.processes
    with pytest.raises(StartFailed, match=r'start leaves .* server = "kept"'):
        offline.set_up(replace(description, processes=[replace(process, stop_signal="SIGKILL")]))


@pytest.mark.long
def test_the_build_names_a_file_that_each_start_writes(sites: Sites, caplog: pytest.LogCaptureFixture) -> None:
    offline.set_up(site(sites, START="write()"))
    assert "/late. If it changes that, each request restarts the server" in caplog.text


@pytest.mark.long
def test_the_build_refuses_a_warm_up_page_that_leaves_a_timer(sites: Sites) -> None:
    page = Request(path("thread(lambda: time.sleep(9000))"))
    with pytest.raises(StartFailed, match=r'warm-up pages, .* server = "kept"'):
        offline.set_up(replace(site(sites), warm_up=[page], request_timeout_ms=3000))


@pytest.mark.long
@pytest.mark.parametrize(
    ("server", "start"),
    [
        ("gunicorn", "pool.submit(int)"),
        ("preloading", "0"),
        ("gthread", "thread(lambda: time.sleep(9000))"),
        ("unicorn", "Timeout.timeout(9000) { sleep 0.1 }"),
        ("starman", ""),
    ],
)
def test_the_build_accepts_idle_threads_and_a_declared_server(sites: Sites, server: str, start: str) -> None:
    adapter = sites.start(offline.set_up(replace(site(sites, server, START=start), warm_up=[Request("/")])))
    assert execute(adapter, get("/")).reply.endswith(b"ok")
