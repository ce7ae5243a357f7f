"""Daemons beside a kept server, on two replicas that must agree. Source: docs/internals/rules/kept-servers.md, J8."""

import pytest

from exec_wrapper.protocol.operator_requests import RESTART
from exec_wrapper.protocol.wire import DAEMON_FAILING
from tests.exec_wrapper.adapters.daemons.conftest import WORKER, DaemonCell, crashes, order, pass_time, restart

pytestmark = pytest.mark.slow

MINUTE_US = 60_000_000
NOTE = {"note": "kept"}


def begin(cell: DaemonCell, backend: str = "sqlite", command: list[str] = WORKER, **variables: str) -> None:
    cell.keeps_server = True
    cell.begin(backend, command, **variables)
    cell.ask(f"remembered.update({NOTE})")


@pytest.mark.long
@pytest.mark.parametrize("backend", ["sqlite", "redis", "postgresql"])
def test_a_restart_waits_for_the_job_in_hand_while_clients_are_served(cell: DaemonCell, backend: str) -> None:
    begin(cell, backend, TAKES_FIRST="1")
    cell.queue("'a'", "time.sleep(4) or 'b'", "'c'")
    pass_time(cell, 2)
    assert order(cell, RESTART) == 202
    assert (cell.rows(), cell.ask("remembered")) == (["a"], NOTE)
    assert restart(cell) == 200
    assert cell.rows()[:2] == ["a", "b"]
    pass_time(cell, 2)
    assert (cell.rows(), cell.rows("lives"), crashes(cell)) == (["a", "b", "c"], ["start", "stop", "start"], [])


@pytest.mark.long
def test_a_key_of_redis_expires_while_the_server_waits(cell: DaemonCell) -> None:
    begin(cell, "redis", TAKES_FIRST="1")
    assert cell.ask("[db().set('a', 1, px=100), db().exists('a'), time.sleep(0.2) or db().exists('a')]") == [True, 1, 0]


def test_a_daemon_below_a_shell_gets_its_stop_signal_at_once(cell: DaemonCell) -> None:
    begin(cell, command=["sh", "-c", '"$@"; true', "sh", *WORKER])
    pass_time(cell, 1)
    order(cell, RESTART)
    cell.now_us += 2 * cell.grace_s * 1_000_000
    assert (restart(cell), cell.rows("lives")[:2], crashes(cell)) == (200, ["start", "stop"], [])


def test_a_daemon_that_keeps_exiting_costs_the_server_no_memory(cell: DaemonCell) -> None:
    begin(cell, command=["sh", "-c", 'echo $$ >> "$DATA/starts"; (sleep 2; echo late >> "$DATA/starts") & exit 3'])
    pass_time(cell, 10)
    starts = cell.ask("(DATA / 'starts').read_text().split()")
    assert (len(starts), "late" in starts) == (5, False), "the pauses are 0, 1, 2 and 4 s"
    alarms = [one.text for one in cell.active[0].take_notices() if one.kind == DAEMON_FAILING]
    assert (alarms, cell.ask("remembered")) == (["daemon worker: it has exited with status 3"], NOTE)


@pytest.mark.long
def test_a_daemon_that_ignores_its_stop_signal_is_killed_and_reported(cell: DaemonCell) -> None:
    cell.grace_s = 2
    begin(cell, command=["sh", "-c", "trap '' TERM; while :; do sleep 1; done"])
    pass_time(cell, 1)
    assert restart(cell) == 409
    assert ["daemon worker" in one and "stop_grace_s" in one for one in crashes(cell)] == [True]


@pytest.mark.long
def test_the_daemons_start_again_if_a_restart_is_given_up(cell: DaemonCell) -> None:
    begin(cell)
    cell.queue("time.sleep(2) or 'a'", "'b'")
    pass_time(cell, 1)
    assert order(cell, RESTART) == 202
    pass_time(cell, 7)
    assert (cell.rows(), cell.rows("lives"), crashes(cell)) == (["a", "b"], ["start", "stop", "start"], [])


@pytest.mark.long
def test_a_wait_in_a_transaction_takes_its_real_length(cell: DaemonCell, monkeypatch: pytest.MonkeyPatch) -> None:
    begin(cell)
    pass_time(cell, 1)
    cell.queue("query('BEGIN IMMEDIATE') or time.sleep(7) or query('COMMIT')")
    pauses_s = []
    monkeypatch.setattr("exec_wrapper.adapters.daemons.steps.Steps._spend", lambda _, us: pauses_s.append(us / 1e6))
    pass_time(cell, 1)
    assert 6 < sum(pauses_s) / len(cell.active) <= 7


@pytest.mark.long
def test_a_daemon_starts_without_a_client(cell: DaemonCell) -> None:
    begin(cell)
    cell.queue("'a'")
    assert restart(cell) == 200
    pass_time(cell, 2)
    assert cell.rows() == ["a"]


@pytest.mark.long
def test_cron_leaves_out_no_minute_at_a_restart(cell: DaemonCell) -> None:
    """Like cron, this program runs only what becomes due after its start."""
    named = "import ctypes, runpy, sys; ctypes.CDLL(None).prctl(15, b'cron'); runpy.run_path(sys.argv[1])['tick'](60)"
    cell.now_us += MINUTE_US - cell.now_us % MINUTE_US + 50_000_000
    first = cell.now_us // MINUTE_US + 1
    begin(cell, command=[WORKER[0], "-c", named, WORKER[1]])
    pass_time(cell, 1)
    assert restart(cell) == 200
    cell.now_us += MINUTE_US + 10_000_000
    pass_time(cell, 2)
    assert cell.rows("ticks") == [str(first), str(first + 1)]


@pytest.mark.long
def test_a_daemon_may_compute_for_longer_at_its_start_than_a_request(cell: DaemonCell) -> None:
    now = "$(cut -d. -f1 /proc/uptime)"  # The supervisor's clocks stand still meanwhile.
    start = f'end=$(({now} + 22)); while [ {now} -lt $end ]; do :; done; touch "$DATA/started"; sleep 1000'
    begin(cell, command=["sh", "-c", start], count=1)
    pass_time(cell, 1)
    assert (cell.ask("remembered, (DATA / 'started').exists()"), crashes(cell)) == ((NOTE, True), [])


@pytest.mark.long
def test_the_id_of_a_connection_is_agreed_and_can_be_cancelled(cell: DaemonCell) -> None:
    begin(cell, "postgresql")
    cell.ask("remembered.update(other=connect())")
    ((own,),), other = cell.ask("query('SELECT pg_backend_pid()'), remembered['other'].get_backend_pid()")
    listed = "query('SELECT pid FROM pg_stat_activity WHERE usename = user AND pid IN (?, ?) ORDER BY 1', {}, {})"
    assert cell.ask(listed.format(own, other)) == sorted([(own,), (other,)])
    waiter = "lambda: remembered['other'].cursor().execute('SELECT pg_advisory_lock(1)')"
    pool = "__import__('concurrent.futures').futures.ThreadPoolExecutor()"
    cancel = f"(wait := {pool}.submit({waiter})), time.sleep(0.01), remembered['other'].cancel()"
    assert cell.ask(f"(query('SELECT pg_advisory_lock(1)'), {cancel}) and wait.exception().pgcode") == 57014
    assert cell.ask(f"query('SELECT pg_terminate_backend({other}, 60000)')") == [(True,)]
    assert cell.ask(listed.format(own, other)) == [(own,)]
