"""A daemon sees nothing that it could not see on an ordinary server that is sometimes restarted."""

import hashlib
import os
import random
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from exec_wrapper.adapters.daemons.rules import LAG_US
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.wire import BACKGROUND_SKIPPED, CONTINUATION_PREFIX, DAEMON_FAILING
from replica_manager.protocol.health import Kind
from replica_manager.server.domains.service_watch import ServiceWatch
from tests.exec_wrapper.adapters.daemons.conftest import HERE, WORKER, DaemonCell, pass_time, restart
from tests.exec_wrapper.adapters.outside.replicas import HOOK, LOOKUP, PAY, request
from tests.tiers import long
from tests.waiting import until

pytestmark = pytest.mark.slow
BACKENDS = ["sqlite", pytest.param("redis", marks=pytest.mark.needs("module:redis")), "postgresql"]
SAMPLED = [
    "sqlite",
    pytest.param("redis", marks=[pytest.mark.needs("module:redis"), pytest.mark.long]),
    long("postgresql"),
]


def alone(directory: Path, jobs: list[str]) -> list[str]:
    """Return the results of the jobs on an ordinary clock, without an adapter."""
    environment = {**os.environ, "DATA": str(directory), "BACKEND": "sqlite"}
    script = f"from queue_site import *; create_tables(); [push('jobs', one) for one in {jobs!r}]"
    subprocess.run([sys.executable, "-c", script], env=environment, cwd=HERE, check=True)
    with subprocess.Popen(WORKER, env=environment) as worker, closing(sqlite3.connect(directory / "queue.db")) as db:
        try:
            until(lambda: db.execute("SELECT count(*) FROM done").fetchone() == (len(jobs),), "the jobs are done")
        finally:
            worker.kill()
        return [text for (text,) in db.execute("SELECT text FROM done ORDER BY id")]


@pytest.mark.parametrize("backend", SAMPLED)
@pytest.mark.parametrize("seed", [0, *map(long, range(1, 6))])
def test_the_same_jobs_are_done_as_on_an_ordinary_clock(cell: DaemonCell, tmp_path: Path, backend: str, seed: int):
    choose, jobs = random.Random(seed), []
    cell.begin(backend)
    faults = ["lie", "recovery", "crash of a replica", "restart of the gateway"]
    for fault in choose.sample(faults, len(faults)):
        kinds = ["{}", "len(rows('done')) + {}", "time.sleep(0.01) or {}", "str(uuid.uuid4()) and {}"]
        new = [choose.choice(kinds).format(len(jobs) + number) for number in range(choose.randint(1, 15))]
        jobs += new
        cell.queue(*new)
        if fault == "lie":
            voids = cell.void_count
            cell.lies_in = lambda payload, update: (
                cell.void_count == voids and payload.startswith(CONTINUATION_PREFIX) and bool(update)  # noqa: B023
            )
        cell.wait(choose.choice([0.3, 1.1, 2]))
        if fault == "restart of the gateway":
            cell.gateway.stop()
            cell.wait(15)
            assert not cell.gateway.open_count
            assert cell.rows("lives")[-1] == "stop"
            cell.start_gateway()
        elif fault != "lie":
            cell.replace_replica(is_planned=fault == "recovery")
            cell.wait(5)  # The next fault needs a daemon that runs again.
        cell.wait_for(len(jobs))
        cell.lies_in = lambda payload, update: False
    assert cell.wait_for(len(jobs)) == alone(tmp_path, jobs)
    assert cell.void_count <= 2
    assert cell.active[0].state() == cell.active[1].state()


@pytest.mark.parametrize("backend", SAMPLED)
def test_an_idle_daemon_changes_nothing_and_starts_a_job_within_two_seconds(cell: DaemonCell, backend: str) -> None:
    cell.begin(backend)
    cell.wait(70)
    updates, runs = len(cell.updates), cell.run_count
    cell.wait(20)
    assert len(cell.updates) == updates
    assert cell.run_count - runs <= 21
    queued_s = cell.now_us / 1e6
    cell.queue("time.time()")
    assert -LAG_US / 1e6 <= float(cell.wait_for(1)[0]) - queued_s < 2
    assert not cell.void_count


def test_a_schedule_in_memory_fires_once_for_each_period_beside_writes(cell: DaemonCell) -> None:
    cell.begin(TICK_S="7")
    for number in range(20):
        cell.queue(str(number))
        cell.wait(3.3)
    ticks = list(map(int, cell.rows("ticks")))
    assert len(ticks) >= 9
    assert ticks == list(range(ticks[0], ticks[0] + len(ticks)))
    assert cell.rows("lives") == ["start"]
    assert not cell.void_count


@pytest.mark.long
@pytest.mark.parametrize("backend", ["sqlite", "redis", "postgresql"])
def test_each_of_a_hundred_jobs_makes_its_call_once(cell: DaemonCell, backend: str) -> None:
    cell.begin(backend)
    cell.queue(*(f"call({PAY!r}, '{number}')" for number in range(100)), f"(smtp(), call({HOOK!r}, 'x'))[0]")
    assert cell.wait_for(101) == [*(f"200 {number}" for number in range(100)), "None"]
    cell.wait(3)
    assert [one.item.body for one in cell.sent if one.kind == m.EFFECT] == [b"%d" % number for number in range(100)]
    assert sorted(one.kind for one in cell.sent if one.kind != m.EFFECT) == [m.DEFERRED, m.MAIL]
    assert cell.rows("lives") == ["start"]
    assert not cell.void_count


@pytest.mark.long
@pytest.mark.parametrize("backend", SAMPLED)
def test_a_long_queue_is_cut_into_runs_and_a_planned_restart_loses_no_job(cell: DaemonCell, backend: str) -> None:
    cell.begin(backend, TAKES_FIRST="1")
    cell.wait(2)
    cell.queue(*(f"time.sleep(0.01) or {number}" for number in range(600)))
    cell.wait(2)
    assert 0 < len(cell.rows()) < 600
    cell.replace_replica(is_planned=True)
    assert cell.wait_for(600) == list(map(str, range(600)))
    assert cell.rows("lives") == ["start", "stop", "start"]
    assert not cell.void_count
    assert not cell.notices(BACKGROUND_SKIPPED)


def test_a_restart_without_a_graceful_stop_is_reported(cell: DaemonCell) -> None:
    cell.begin(TAKES_FIRST="1")
    cell.queue("time.sleep(30)", "'next'")
    cell.wait(5)
    cell.replace_replica(is_planned=False)
    assert cell.wait_for(1) == ["next"]
    assert ["may be lost" in text for text in cell.notices(BACKGROUND_SKIPPED)] == [True]


@pytest.mark.long
@pytest.mark.parametrize("backend", BACKENDS[1:])
def test_the_call_of_a_client_leaves_the_connections_of_a_daemon_open(cell: DaemonCell, backend: str) -> None:
    cell.begin(backend, count=1, TAKES_FIRST="1")
    cell.queue("time.sleep(4) or 'slow'")
    cell.wait(2)
    assert m.read_status(cell.decide(request(f"call({LOOKUP!r})"))[1]).state == m.PARKED
    assert (cell.wait_for(1, 10), cell.rows("lives")) == (["slow"], ["start"])


@pytest.mark.long
def test_a_cell_with_a_daemon_warns_until_a_gateway_polls(cell: DaemonCell) -> None:
    cell.begin(count=1)
    watch = ServiceWatch(lambda *_, **__: None, None, lambda: cell.now_us / 1e6)
    listener = watch.listener("s0.g1")
    for seconds, kinds in ((0, [Kind.NO_GATEWAY]), (3, []), (90, []), (90, [])):
        cell.wait(seconds)
        list(map(listener, cell.active[0].take_notices()))
        assert [one.kind for one in watch.outbox_warnings(["s0.g1"])] == kinds


def test_a_run_does_not_end_in_a_transaction(cell: DaemonCell) -> None:
    cell.begin()
    cell.queue("[query('BEGIN IMMEDIATE'), push('ticks', 'a'), time.sleep(5), push('ticks', 'b'), query('COMMIT')][0]")
    for _ in range(8):
        cell.wait(0.5)
        assert cell.rows("ticks") in ([], ["a", "b"])
    assert cell.wait_for(1) == ["[]"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("job", "text"), [("os._exit(3)", "status 3"), ("os.readlink('/proc/self/ns/net')", "replicas differ")]
)
def test_a_daemon_that_keeps_failing_raises_an_alarm_and_the_site_goes_on(cell: DaemonCell, job: str, text: str):
    cell.begin()
    cell.queue(job)
    cell.wait(20)
    assert text in cell.notices(DAEMON_FAILING)[-1]
    assert cell.run_count < 40
    cell.ask("query('DELETE FROM jobs')")
    cell.queue("'works'")
    cell.wait(130)
    assert cell.rows() == ["works"]
    assert cell.notices(DAEMON_FAILING)[-1] == ""


def test_only_a_busy_wait_moves_the_clock(cell: DaemonCell) -> None:
    cell.begin()
    timing = "(start := time.time(), [time.monotonic() for _ in range(100_000)], time.time() - start)[2]"
    spin = "any(map((time.{0}() + 0.01).__lt__, iter(time.{0}, None)))"
    cell.queue(timing, spin.format("time"), spin.format("monotonic"))
    assert cell.wait_for(3) == ["0.0", "True", "True"]


@pytest.mark.parametrize(("grace_s", "is_lost"), [(10, True), (60, False)])
def test_a_job_ends_within_the_grace_or_its_loss_is_reported(cell: DaemonCell, grace_s: int, is_lost: bool) -> None:
    cell.grace_s = grace_s
    cell.begin(count=1, TAKES_FIRST="1")
    cell.queue("time.sleep(40) or time.time()", "time.time()")
    cell.wait(3)
    cell.stop_daemons()
    done = cell.wait_for(2 - is_lost)
    assert len(done) == 2 - is_lost
    assert done == sorted(done), "the clock has gone back between two lives"
    assert ["within stop_grace_s" in text for text in cell.notices(BACKGROUND_SKIPPED)] == [True] * is_lost


@pytest.mark.parametrize(
    "line", ['"$@" && true', '"$@" | tee', '"$@" & trap "kill $!; wait" TERM; wait', '("$@"; true); true']
)
def test_a_worker_behind_a_shell_gets_the_stop_signal(cell: DaemonCell, line: str) -> None:
    cell.begin(command=["sh", "-c", line, "sh", *WORKER], count=1)
    cell.queue("time.sleep(8) or print('a line', flush=True)")
    cell.wait(2)
    assert (cell.stop_daemons(), cell.rows()) == (200, ["None"])
    assert (cell.rows("lives"), cell.notices(BACKGROUND_SKIPPED)) == (["start", "stop"], [])


@pytest.mark.parametrize("keeps_server", [long(False), True])
@pytest.mark.parametrize(
    ("job", "done", "alarm"),
    [
        ("time.sleep(5)", True, ""),
        ("time.sleep(50)", False, "stop_grace_s"),
        ("s.signal(15, lambda *_: (s.signal(15, s.SIG_DFL), s.raise_signal(15))); time.sleep(5)", False, "died of"),
    ],
)
def test_the_job_of_a_shell_loop_ends_or_its_loss_is_reported(cell, keeps_server, job, done, alarm) -> None:
    program = f"import os, time, signal as s; {job}; open(os.environ['DATA'] + '/done', 'w').close()"
    cell.keeps_server = keeps_server
    cell.begin(command=["sh", "-c", 'while :; do "$@"; sleep 600; done', "sh", WORKER[0], "-c", program], count=1)
    cell.ask("0")
    pass_time(cell, 2) if keeps_server else cell.wait(2)
    assert (restart(cell) if keeps_server else cell.stop_daemons()) == (409 if alarm else 200)
    assert cell.ask("(DATA / 'done').exists()") == done
    assert [alarm in text for text in cell.notices(BACKGROUND_SKIPPED)] == [True] * bool(alarm)


def test_a_crash_during_a_stop_is_reported_through_a_shell(cell: DaemonCell) -> None:
    cell.begin(command=["sh", "-c", 'sleep 1 && "$@" && true', "sh", *WORKER], count=1)
    cell.queue("time.sleep(8) or os._exit(3)")
    cell.wait(2)
    assert cell.stop_daemons() == 409
    assert ["status 3" in text for text in cell.notices(BACKGROUND_SKIPPED)] == [True]


def test_the_clock_does_not_go_back_after_a_busy_job(cell: DaemonCell) -> None:
    cell.begin(count=1)
    cell.queue("[time.time() for _ in range(300_000)][-1]", "time.sleep(1) or time.time()")
    first, second = map(float, cell.wait_for(2))
    assert first <= second


def test_a_row_is_never_older_than_a_time_that_the_daemon_has_seen(cell: DaemonCell) -> None:
    cell.begin(count=1)
    cell.queue("[(time.sleep(0.1), push('ticks', repr(time.time()))) for _ in range(40)] and 0")
    for _ in range(20):
        cell.wait(0.2)
        assert cell.ask("[max(map(float, rows('ticks')), default=0) <= time.time(), push('lives', 'client')][0]")
    assert len(cell.rows("ticks")) > 20


@pytest.mark.long
def test_waits_in_transactions_do_not_add_up_to_a_lead(cell: DaemonCell) -> None:
    cell.begin(TAKES_FIRST="1")
    job = "[query('BEGIN IMMEDIATE'), time.sleep(0.5), query('COMMIT')] and time.time()"
    cell.queue(f"[({job}, push('ticks', str(time.time()))) for _ in range(100)] and 'done'")
    for _ in range(11):
        cell.wait(5)
        assert float(cell.rows("ticks")[-1]) < cell.now_us / 1e6 + 3
    assert (cell.rows(), cell.notices(BACKGROUND_SKIPPED), cell.void_count) == (["done"], [], 0)
    for _ in range(5):
        cell.queue(*[job] * 20)
    cell.wait(2)
    assert (cell.stop_daemons(), cell.rows("lives")) == (200, ["start", "stop"])


@pytest.mark.long
def test_timers_are_punctual_while_clients_write(cell: DaemonCell) -> None:
    cell.begin(TAKES_FIRST="1")
    cell.queue("round(-time.time() + ([time.sleep(1) for _ in range(10)] and time.time()), 3)")
    for _ in range(100):
        cell.ask("push('ticks', 'client')")
        cell.now_us += 100_000  # The gateway is late.
        cell.wait(0.05)
    assert cell.rows() == ["10.0"]


@pytest.mark.long
@pytest.mark.needs("module:redis")
def test_a_daemon_finds_only_the_scripts_that_it_has_loaded_since_its_start(cell: DaemonCell) -> None:
    """Each further command would move the cut of a run on one replica."""
    load = "db().script_load('return 1') and 'loaded'"
    look = f"db().script_exists({hashlib.sha1(b'return 1').hexdigest()!r})"
    cell.begin("redis")
    assert cell.ask(f"[{load}]") == ["loaded"]
    cell.queue(look, load, look)
    assert cell.wait_for(3) == ["[False]", "loaded", "[True]"]

    cell.replace_replica(is_planned=True)

    cell.queue(look)
    assert (cell.wait_for(4, 20)[3:], cell.void_count) == (["[False]"], 0)


@pytest.mark.needs("module:redis")
def test_a_reader_gets_its_answer_before_its_timeout_after_a_pause(cell: DaemonCell) -> None:
    cell.begin("redis", count=1, TAKES_FIRST="1")
    reader = "__import__('redis').Redis(os.environ['REDIS_HOST'], socket_timeout=3, decode_responses=True)"
    cell.queue(f"{reader}.blpop('news', 2)[1]")
    until(lambda: cell.wait(0.2) or not cell.rows("jobs"), "the job has begun")
    cell.ask("push('news', 'new')")
    cell.now_us += 4_000_000
    assert (cell.wait_for(1, 5), cell.rows("lives")) == (["new"], ["start"])


@pytest.mark.parametrize(("status", "text"), [(1, "status 1"), (0, "foreground")])
def test_a_life_ends_with_its_first_process(cell: DaemonCell, status: int, text: str) -> None:
    cell.begin(TAKES_FIRST="1")
    cell.queue(f"os._exit({status}) if os.fork() else time.sleep(1e6)", "'next'")
    assert cell.wait_for(1, 10) == ["next"]
    assert [text in one for one in cell.notices(BACKGROUND_SKIPPED)] == [True]
    assert not cell.void_count


@pytest.mark.long
def test_the_writes_of_clients_do_not_lengthen_short_sleeps(cell: DaemonCell) -> None:
    cell.begin(TAKES_FIRST="1")
    cell.queue("-time.time() + ([time.sleep(0.01) for _ in range(300)] and time.time())")
    for _ in range(60):
        cell.ask("push('ticks', 'client')")
        cell.wait(0.1)
    assert 3 <= float(*cell.rows()) < 4
    assert not cell.void_count


def test_a_wait_after_an_interrupted_one_has_its_own_length(cell: DaemonCell) -> None:
    script = """if True:
        import signal, time
        signal.signal(signal.SIGALRM, lambda *_: 1 / 0), signal.alarm(1)
        for length_s in (40, 1):
            try: time.sleep(length_s)
            except ZeroDivisionError: pass
    """
    cell.begin(count=1, TAKES_FIRST="1")
    cell.queue(f"round(-time.time() + (exec({script!r}) or time.time()))")
    assert cell.wait_for(1) == ["2"]


def test_a_socket_keeps_its_timeout_while_others_come_and_go(cell: DaemonCell) -> None:
    script = """if True:
        import contextlib, socket, struct
        for number in range(600):
            pair = socket.socketpair()
            pair[0].setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 1, 0))
            first = first if number else pair
        with contextlib.suppress(BlockingIOError): first[0].recv(1)
    """
    cell.begin(count=1, TAKES_FIRST="1")
    cell.queue(f"exec({script!r})")
    assert cell.wait_for(1, 10) == ["None"]


@pytest.mark.needs("module:redis")
@pytest.mark.parametrize("earlier_count", [0, 2])
def test_a_reader_of_a_stream_gets_what_is_added_while_it_waits(cell: DaemonCell, earlier_count: int) -> None:
    cell.begin("redis", count=1, TAKES_FIRST="1")
    cell.ask(f"len([db().xadd('news', dict(text='old')) for _ in range({earlier_count})])")
    cell.queue("[one['text'] for _, one in db().xread(dict(news='$'), block=0)[0][1]]")
    cell.wait(3)
    cell.ask("len(db().xadd('news', dict(text='new')))")
    assert cell.wait_for(1, 10) == ["['new']"]


def test_replicas_agree_on_a_daemon_that_keeps_starting_programs(cell: DaemonCell) -> None:
    cell.begin(command=["sh", "-c", "while :; do sleep 1; echo a >>$DATA/log; done"])
    cell.wait(60)
    assert cell.ask("len((DATA / 'log').read_text().split())") in range(57, 61)
    assert not cell.void_count


@pytest.mark.long
def test_a_job_that_takes_long_to_fail_raises_the_alarm_too(cell: DaemonCell) -> None:
    cell.begin(count=1)
    cell.queue("time.sleep(70) or os._exit(3)")
    cell.wait(220)
    kinds = [notice.kind for notice in set(cell.active[0].take_notices()) if "status 3" in notice.text]
    assert sorted(kinds) == [BACKGROUND_SKIPPED] * 3 + [DAEMON_FAILING]


def test_the_whole_horizon_passes_after_a_slow_reply(cell: DaemonCell) -> None:
    cell.active = [cell.start(cell.describe())]
    cell.ask("time.sleep(0.7) or threading.Timer(5, lambda: write('late')).start()")
    assert len(cell.updates) == 1


@pytest.mark.long
def test_the_time_of_a_database_does_not_show_who_has_copied_its_log(cell: DaemonCell) -> None:
    cell.begin()
    cell.ask("len(query('PRAGMA journal_mode = WAL'))")
    cell.queue("(time.sleep(4), push('ticks', 'a'), time.sleep(4), db().close(), os._exit(0))")
    cell.replace_replica(is_planned=False)  # Only the older server has the database open.
    cell.wait(2)
    cell.stop_daemons()
    assert not cell.void_count
    assert cell.rows("ticks") == ["a"]


@pytest.mark.long
def test_a_cache_outside_the_stores_does_not_move_the_cut(cell: DaemonCell, tmp_path: Path) -> None:
    """Only the replica that runs first finds the cache empty."""
    for number in range(50):
        (tmp_path / str(number)).touch()
    cell.begin(command=["sh", "-c", f'find {tmp_path} -type f -exec unlink {{}} ";"; exec "$@"', "sh", *WORKER])
    cell.queue(*map(str, range(200)))
    assert (len(cell.wait_for(200)), cell.void_count) == (200, 0)


@pytest.mark.long
def test_a_slow_thread_keeps_its_turn(cell: DaemonCell) -> None:
    """Otherwise the order of threads would depend on the load of each server."""
    script = """if True:
        import threading
        real_s = lambda: float(open("/proc/uptime").read().split()[0])
        ready = threading.Event()
        threading.Thread(target=lambda: ready.wait() and push("ticks", "other")).start()
        ready.set()
        end_s = real_s() + 7
        while real_s() < end_s: pass
        push("ticks", "slow")
    """
    cell.begin(count=1)
    cell.queue(f"exec({script!r}, {{'push': push}})")
    assert cell.wait_for(1) == ["None"]
    assert cell.rows("ticks") == ["slow", "other"]


def run_scripts(cell: DaemonCell, *scripts: str) -> list[str]:
    """Return the `result` of each script, as a job."""
    cell.queue(*(f"exec({script!r}, found := dict(globals())) or found['result']" for script in scripts))
    return cell.wait_for(len(scripts), 20)


def test_a_thread_that_keeps_polling_gives_up_its_turn(cell: DaemonCell) -> None:
    script = """if True:
        import select, threading
        (ready, writing), (empty, _), done, result = os.pipe(), os.pipe2(os.O_NONBLOCK), [], 0
        os.write(writing, b"x")
        def wake(): os.read(waking[0], 1), done.append(1)
        waking = os.pipe()
        threading.Thread(target=wake).start()
        os.write(waking[1], b"x")
        while not done:
            try: {}
            except BlockingIOError: pass
            result += 1
    """
    cell.begin()
    counts = run_scripts(cell, script.format("select.select([ready], [], [])"), script.format("os.read(empty, 1)"))
    assert (len(counts), cell.void_count) == (2, 0)
    assert max(map(int, counts)) < 100


def test_a_timerfd_fires_wherever_its_descriptor_goes(cell: DaemonCell) -> None:
    script = """if True:
        c, start, setting = ctypes.CDLL(None), time.monotonic(), (ctypes.c_long * 4)(0, 0, 2, 0)
        reading, writing = os.pipe()
        if not os.fork():
            timer = c.timerfd_create(1, 0)
            c.timerfd_settime(timer, 0, setting, None)
            {}
            c.timerfd_gettime(timer, setting)
            os.write(writing, b"%d %d " % (setting[2], os.read(timer, 8)[0]))
            os._exit(0)
        result = os.read(reading, 99).decode() + str(round(time.monotonic() - start))
    """
    moves = (
        "os.fork() and os._exit(0)",
        "old, timer = timer, os.dup(timer); os.close(old)",
        "old, timer = timer, os.dup(timer); os.close(old); c.timerfd_settime(c.timerfd_create(1, 0), 0, setting, None)",
    )
    cell.begin(count=1)
    assert run_scripts(cell, *map(script.format, moves)) == ["2 1 2"] * 3


@pytest.mark.parametrize("backend", SAMPLED)
def test_jobs_that_follow_each_other_get_different_times(cell: DaemonCell, backend: str) -> None:
    cell.begin(backend)
    cell.queue(*["time.time_ns() // 1000"] * 5)
    times = list(map(int, cell.wait_for(5)))
    assert (len(times), times, cell.void_count) == (5, sorted(set(times)), 0)


@pytest.mark.long
def test_a_daemon_gets_only_the_notifications_of_kept_requests(cell: DaemonCell) -> None:
    listener = """if True:
        import select
        from queue_site import connect, push
        listening = connect()
        listening.cursor().execute("LISTEN orders")
        push("lives", "start")
        while select.select([listening], [], []):
            listening.poll()
            while listening.notifies:
                push("done", listening.notifies.pop(0).payload.strip())
    """
    notify = "query('SELECT pg_notify(?, ?)', 'orders', {!r})".format
    cell.begin("postgresql", [sys.executable, "-c", listener], PYTHONPATH=str(HERE))
    cell.wait(3)
    cell.ask(notify("first"))
    assert m.read_status(cell.decide(request(f"{notify('parked')}, call({LOOKUP!r})"))[1]).state == m.PARKED
    cell.ask(f"{notify('second')}, push('ticks', 'kept')")
    cell.decide(request(f"{notify('crashed')}, os._exit(1)"))
    cell.lies_in = lambda payload, update: b"void" in payload
    cell.decide(request(f"{notify('void')}, push('jobs', '')"))
    cell.decide(request(notify("void")))
    cell.decide(request("query(\"NOTIFY orders, 'void'\")"))
    cell.lies_in = lambda payload, update: False
    cell.ask("[query('SELECT pg_notify(?, ?)', 'orders', '%7000d' % number) for number in range(100)] and 0")
    # The gateway makes the lookup, and the request is then executed again.
    done = cell.wait_for(103, 20)
    assert [text for text in done if text != "parked"] == ["first", "second", *map(str, range(100))]
    assert done.count("parked") <= 1
    assert (cell.rows("lives"), cell.void_count) == (["start"], 3)
    assert cell.rows("ticks") == ["kept"]
    assert b"kept" in b"".join(one.update for one in cell.updates)


def test_the_first_thread_gets_the_stop_signal_although_others_have_their_turns(cell: DaemonCell) -> None:
    script = """if True:
        import fcntl, signal, tempfile, threading, time
        signal.signal(signal.SIGTERM, lambda *_: None)
        def tick():
            file = tempfile.TemporaryFile()
            while True:
                time.sleep(0.1)
                for _ in range(3): wanted.set(), fcntl.lockf(file, fcntl.LOCK_EX)
        def follow():
            while wanted.wait(): wanted.clear()
        wanted = threading.Event()
        for one in (tick, follow): threading.Thread(target=one, daemon=True).start()
        signal.pause()
    """
    cell.begin(command=[sys.executable, "-c", script], count=1)
    cell.wait(2)
    assert cell.stop_daemons() == 200


def test_a_daemon_is_restarted_if_an_undo_replaces_a_file_that_it_has_mapped(cell: DaemonCell) -> None:
    cell.begin(count=1)
    cell.ask("write('counter', 'a')")
    cell.queue("increase('counter')")
    assert cell.wait_for(1) == [str(ord("b"))]
    cell.lies_in = lambda payload, update: b"unlink" in payload
    assert cell.decide(request("(DATA / 'counter').unlink()"))[1] == b""
    cell.queue("increase('counter')")
    assert cell.wait_for(2)[1:] == [str(ord("c"))]
    assert cell.ask("(DATA / 'counter').read_bytes()") == b"c"


@pytest.mark.long
def test_a_daemon_gets_only_the_file_events_of_kept_requests(cell: DaemonCell) -> None:
    watcher = """if True:
        import ctypes, os
        from queue_site import DATA, push
        c, created_or_deleted = ctypes.CDLL(None), 0x300
        os.close(c.inotify_init1(os.O_CLOEXEC))
        (DATA / "in").mkdir()
        events = c.inotify_init()
        assert c.inotify_add_watch(events, bytes(DATA / "missing"), created_or_deleted) == -1
        assert c.inotify_add_watch(events, bytes(DATA / "in"), created_or_deleted) == 1
        push("lives", "start")
        while event := os.read(events, 4096):
            push("done", event[16:].decode().strip(chr(0)))
    """
    cell.begin(command=[sys.executable, "-c", watcher], PYTHONPATH=str(HERE))
    cell.wait(3)
    cell.ask("write('in/first')")
    cell.decide(request("write('in/crashed'), os._exit(1)"))
    cell.ask("write('in/second')")
    cell.lies_in = lambda payload, update: b"void" in payload
    cell.decide(request("write('in/void')"))
    cell.lies_in = lambda payload, update: False
    cell.ask("[write(f'in/{number}') for number in range(400)] and 0")
    assert cell.wait_for(402) == ["first", "second", *map(str, range(400))]
    assert (cell.rows("lives"), cell.void_count) == (["start"], 1)


def test_a_daemon_keeps_its_temporary_files_while_an_update_is_applied(cell: DaemonCell) -> None:
    cell.begin(count=1)
    cell.wait(1)
    batch = cell.root / "batch"
    cell.queue(f"open('{batch}', 'w', 1).write('row\\n')")
    cell.wait_for(1)
    cell.ask("write('other', 'x')")
    (replica,), update = cell.active, cell.updates[-1]
    replica.rewind(update.sequence)
    replica.apply_updates([update], update.sequence)
    cell.ask("1")
    assert batch.read_text() == "row\n"
    cell.stop_daemons()
    assert not batch.exists()
