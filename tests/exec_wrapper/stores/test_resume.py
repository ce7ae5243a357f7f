"""A database starts from its own files after a kill or a power cut, with exactly the synced state."""

import random
import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import psycopg2
import pymysql
import pytest

from benchmarks.chaos.disk_faults import cut_off, plug_in_again
from exec_wrapper.adapters import offline
from exec_wrapper.adapters.http.service import Service
from exec_wrapper.adapters.state import make_state
from exec_wrapper.protocol.description import Description, StoreSpec, live_directories
from exec_wrapper.service_adapter import SequencedUpdate
from exec_wrapper.stores.live_copies import LATEST_MARK_FILE
from exec_wrapper.stores.resume_point import RESUME_FILE
from exec_wrapper.stores.store import StoreError
from replica_manager.deploy.machine.state_disks import STATE_DISK_SUFFIX, _make, mount_state_disk, unmount_state_disk
from tests.exec_wrapper.database_servers import SERVERS, installed_server
from tests.exec_wrapper.stores.contract import parts_of
from tests.exec_wrapper.stores.sql_subjects import SUBJECTS
from tests.scratch import scratch_directory
from tests.tiers import release, sample

pytestmark = [pytest.mark.db, pytest.mark.disk]


def describe(kind: str, disk: Path, run: Path) -> Description:
    server, store = installed_server(kind, disk / "db", run / "sockets")
    return Description(
        kind,
        "unix:/none",
        processes=[replace(server, preload=False)],
        stores=[store, StoreSpec(kind="files", name="uploads", options={"path": f"{disk}/uploads"})],
        state_directory=f"{disk}/state",
        run_directory=f"{run}/run",
    )


class Domain:
    """A database and a directory on a disk that can lose its power."""

    def __init__(self, kind: str, disk: Path) -> None:
        self.kind, self.disk, self.data = kind, disk, disk / "db/data"
        self.description = describe(kind, disk, disk.parent)
        self.sql = SUBJECTS[kind](self.description.stores[0])
        offline.set_up(self.description)
        subprocess.run(["sync", "--file-system", disk], check=True)  # An image is on disk as a whole.
        self.has_resumed_from_image = self.start()

    def start(self) -> bool:
        """Return whether the database has kept its files."""
        (self.data / "witness").touch()
        self.service, self.state = Service(self.description), make_state(self.description, is_resumable=True)
        self.state.start(self.service)
        return (self.data / "witness").exists()

    def stop(self, how: str = "kill") -> None:
        if how == "power cut":
            cut_off(self.disk)
        if how != "shutdown":
            self.service.kill_databases()
        self.sql.disconnect()
        self.state.close()
        self.service.close()
        if how == "power cut":
            plug_in_again(self.disk)
            self.disk.chmod(0o755)

    def restart(self, how: str = "kill") -> bool:
        self.stop(how)
        return self.start()

    def request(self, *statements: str, uploads: bool = True) -> SequencedUpdate:
        sequence = self.state.cursor()
        self.state.stores[self.kind].begin_request(bytes(32))
        self.sql.run(*statements)
        if uploads:
            (self.disk / "uploads" / str(sequence % 3)).write_text(str(sequence))
        return SequencedUpdate(sequence, self.state.capture(sequence))

    @property
    def content(self) -> tuple[int, list[bytes]]:
        return self.state.cursor(), parts_of(self.state)


@pytest.fixture(scope="module", params=list(SERVERS))
def shared(request: pytest.FixtureRequest) -> Iterator[tuple[Domain, list[bytes]]]:
    with ExitStack() as stack:
        disk = stack.enter_context(scratch_directory()) / "disk"
        _make(Path(f"{disk}{STATE_DISK_SUFFIX}"), 512)
        mount_state_disk(Path(f"{disk}{STATE_DISK_SUFFIX}"), disk)
        stack.callback(unmount_state_disk, disk)
        disk.chmod(0o755)
        domain = Domain(request.param, disk)
        stack.callback(domain.stop)
        domain.request(
            "CREATE TABLE t (id serial PRIMARY KEY, name varchar(20) UNIQUE, body text)",
            "CREATE TABLE parent (id int PRIMARY KEY)",
            "CREATE TABLE child (id int, FOREIGN KEY (id) REFERENCES parent (id) ON DELETE CASCADE)",
            "INSERT INTO t (name) VALUES ('a'), ('b'), ('c')",
            "INSERT INTO parent VALUES (1)",
            "INSERT INTO child VALUES (1)",
        )
        yield domain, parts_of(domain.state)


@pytest.fixture
def domain(shared: tuple[Domain, list[bytes]]) -> Domain:
    domain, parts = shared
    domain.state.set_state(domain.state.cursor() + 100, iter(parts))
    return domain


def test_the_first_start_resumes_from_the_files_of_the_set_up(domain: Domain) -> None:
    assert domain.has_resumed_from_image


@pytest.mark.parametrize("how", ["power cut", *(pytest.param(x, marks=pytest.mark.long) for x in ("kill", "shutdown"))])
def test_a_start_undoes_applied_captured_and_unfinished_requests_but_no_synced_one(domain: Domain, how: str) -> None:
    domain.request("INSERT INTO t (name) VALUES ('synced')")
    synced = domain.content
    applied = domain.request("UPDATE t SET name = 'x' WHERE id = 1", "INSERT INTO parent VALUES (2)")
    domain.state.rewind(applied.sequence)
    domain.state.sync()
    domain.state.apply_updates([applied], applied.sequence)
    captured = domain.request("UPDATE t SET name = 'a' WHERE id = 2", "UPDATE t SET id = 0, name = 'b' WHERE id = 1")
    acknowledged = domain.content
    domain.sql.run("INSERT INTO t (name) VALUES ('half')", "DELETE FROM t WHERE id = 3")
    domain.state.stores[domain.kind].mark()  # Syncs the database's log, as the server may at any time.
    domain.sql.run("INSERT INTO t (name) VALUES ('maybe lost')", "BEGIN", "UPDATE t SET body = 'open'")

    assert domain.restart(how)
    assert domain.content == synced
    domain.state.apply_updates([applied, captured], captured.sequence)
    assert domain.content == acknowledged
    assert not (domain.data / LATEST_MARK_FILE).exists()


@pytest.mark.long
def test_a_power_cut_around_a_closed_disk_leaves_the_synced_state(domain: Domain) -> None:
    fragile = "TABLE v (n int) ENGINE=MyISAM" if domain.kind == "mariadb" else "UNLOGGED TABLE v (n int)"
    domain.request("CREATE " + fragile, "INSERT INTO v VALUES (1)")
    domain.state.sync()
    synced = domain.content
    domain.sql.disconnect()
    domain.state.close_disk(domain.service, tidies=True)
    assert domain.restart("power cut")
    assert domain.content == synced
    domain.request("DELETE FROM v")
    assert not domain.restart("power cut")
    assert domain.content == synced


@pytest.mark.long
def test_a_closed_disk_has_no_space_for_forgotten_history(domain: Domain) -> None:
    if domain.kind != "postgresql":
        pytest.skip("only PostgreSQL has its history in a table")
    domain.state.sync()
    domain.request("INSERT INTO t (name) SELECT n FROM generate_series(1, 2000) n")
    domain.state.sync()
    domain.state.close_disk(domain.service, tidies=True)
    assert domain.restart("power cut")
    size = domain.state.stores[domain.kind]._session.query("SELECT pg_relation_size('spare_capture.history')")
    assert size == [(8192,)]


@pytest.mark.long
@pytest.mark.parametrize("step", ["tidy", "leave", "shut_down_database"])
def test_a_power_cut_while_the_disk_is_closed_spares_the_database_a_rebuild(domain: Domain, step: str) -> None:
    domain.request("INSERT INTO t (name) VALUES ('synced')")
    domain.state.sync()
    synced = domain.content
    owner = domain.service if step == "shut_down_database" else domain.state.stores[domain.kind]
    original = getattr(owner, step)

    def interrupted(*arguments: object) -> None:
        original(*arguments)
        raise InterruptedError

    setattr(owner, step, interrupted)
    with pytest.raises(InterruptedError):
        domain.state.close_disk(domain.service, tidies=True)
    assert domain.restart("power cut")
    assert domain.content == synced


@pytest.mark.long
def test_a_mark_after_a_request_that_is_rewound_is_never_used(domain: Domain) -> None:
    domain.request("INSERT INTO t (name) VALUES ('settled')")
    void = domain.request("INSERT INTO t (name) VALUES ('void')")
    domain.state.sync_before(void.sequence)
    domain.state.rewind(void.sequence)
    domain.request("INSERT INTO t (name) VALUES ('instead')")
    synced = domain.content
    domain.state.sync_before(domain.request("DELETE FROM t").sequence)
    assert domain.restart()
    assert domain.content == synced


@pytest.mark.long
@pytest.mark.parametrize("is_captured", [False, True])
@pytest.mark.parametrize("statement", ["TRUNCATE t", "ALTER TABLE t DROP body", "DELETE FROM parent"])
def test_a_change_that_cannot_be_undone_causes_a_rebuild(domain: Domain, statement: str, is_captured: bool) -> None:
    synced = domain.content
    (domain.request if is_captured else domain.sql.run)(statement)
    domain.state.stores[domain.kind].flush()
    assert domain.restart() == (domain.kind == "postgresql" and statement.startswith("DELETE"))
    assert domain.content == synced


@pytest.mark.long
def test_a_table_that_a_crash_empties_causes_a_rebuild(domain: Domain) -> None:
    create = "CREATE TABLE v (n int) ENGINE=MEMORY" if domain.kind == "mariadb" else "CREATE UNLOGGED TABLE v (n int)"
    domain.request(create, "INSERT INTO v VALUES (1)")
    domain.state.sync()
    assert not domain.restart()
    assert domain.sql.run("SELECT n FROM v") == [(1,)]


@pytest.mark.long
@pytest.mark.parametrize("fault", ["no resume point", "damaged resume point", "former resume point", "lost files"])
def test_a_disk_that_cannot_resume_is_rebuilt_once(domain: Domain, fault: str) -> None:
    """A disk of release 0.2.0 has no resume point."""
    file = domain.disk / "state" / RESUME_FILE
    former = file.read_bytes()
    domain.request("DELETE FROM t WHERE id = 1")
    synced = domain.content
    domain.state.set_state(synced[0], iter(synced[1]))
    domain.stop()
    {
        "no resume point": file.unlink,
        "damaged resume point": lambda: file.write_bytes(file.read_bytes().replace(b"[[", b"[[1", 1)),
        "former resume point": lambda: file.write_bytes(former),
        "lost files": lambda: shutil.rmtree(domain.data / ("site" if domain.kind == "mariadb" else "global")),
    }[fault]()
    assert not domain.start()
    assert domain.restart("power cut")
    assert domain.content == synced


@pytest.mark.long
def test_a_start_reads_none_of_the_databases_rows_in_the_journal(domain: Domain) -> None:
    """The rows fill several files of the binary log and cause a compaction. Reading damaged ones would fail."""
    for _ in range(14):
        domain.request(*["INSERT INTO t (body) VALUES (repeat('x', 60000))"] * 16, uploads=False)
        domain.request()
        domain.state.sync()
    synced, journal = domain.content, domain.disk / "state/journal"
    domain.stop("power cut")
    journal.write_bytes(journal.read_bytes().replace(b"x" * 100, b"y" * 100))
    assert domain.start()
    assert domain.content == synced


@pytest.mark.long
def test_a_rescue_finds_the_acknowledged_writes_that_starts_have_undone(domain: Domain, tmp_path: Path) -> None:
    first = domain.request("INSERT INTO t (name) VALUES ('draft')")
    domain.request("UPDATE t SET name = 'acknowledged' WHERE name = 'draft'")
    assert domain.restart("power cut")
    domain.state.apply_updates([first], first.sequence)
    domain.state.sync()
    assert domain.restart("power cut")
    domain.stop("power cut")
    for name, directory in live_directories(domain.description).items():
        directory.mkdir(exist_ok=True)
        shutil.copytree(directory, tmp_path / offline.STORES / name)
    domain.start()

    rescuer = describe(domain.kind, domain.disk.parent / "rescue", domain.disk.parent / "rescue")
    offline.set_up(rescuer)
    offline.rescue(rescuer, tmp_path, tmp_path / "dump")
    dump = (tmp_path / "dump" / domain.kind).read_text()
    assert "acknowledged" in dump
    assert "draft" not in dump


@pytest.mark.long
@pytest.mark.parametrize("seed", sample(range(8), keep=range(3), rest=release))
def test_a_power_cut_at_any_moment_leaves_a_synced_state(domain: Domain, seed: int) -> None:
    """As under steady load, the latest request is never settled."""
    source, states = random.Random(seed), dict([domain.content])
    durable = asked = domain.state.cursor()
    cut = threading.Timer(source.uniform(0.1, 1.5), lambda: (cut_off(domain.disk), domain.service.kill_databases()))
    cut.start()
    with suppress(StoreError, OSError, pymysql.MySQLError, psycopg2.Error):
        while cut.is_alive():
            number = source.randrange(10**9)
            update = domain.request(
                f"INSERT INTO t (name) VALUES ('{number}')",
                f"UPDATE t SET body = '{number}' WHERE id % 3 = {number % 3}",
                f"DELETE FROM t WHERE id % 7 = {number % 7}",
            )
            states.update([domain.content])
            if number % 5 == 0:
                domain.state.rewind(update.sequence)
                domain.state.apply_updates([update], update.sequence)
            if number % 2:
                asked = update.sequence
                durable = domain.state.sync_before(asked)
    cut.join()
    assert domain.restart("power cut")
    cursor, parts = domain.content
    assert durable <= cursor <= asked
    assert parts == states[cursor]


@pytest.mark.long
@pytest.mark.parametrize("shared", ["mariadb"], indirect=True)
def test_a_crash_while_the_store_sets_a_counter_causes_no_rebuild(domain: Domain) -> None:
    """The server's recovery completes the statement, and writes it to the binary log."""
    synced, store = domain.content, domain.state.stores[domain.kind]
    with store._connection.using(b"sql_log_bin = 1"):
        store._tracker._content.write(b"counter", [b"t", b"100"])
    assert domain.restart()
    assert domain.content == synced


@pytest.mark.long
def test_a_crash_while_catching_up_keeps_no_part_of_an_applied_update(domain: Domain) -> None:
    """MariaDB's binary log survives, and shows the applied row as the old one."""
    synced = domain.content
    first, *_ = [domain.request(f"UPDATE t SET body = '{number}'") for number in range(3)]
    assert domain.restart()
    domain.state.apply_updates([first], first.sequence)
    domain.sql.run("UPDATE t SET body = 'half'")
    assert domain.restart()
    assert domain.content == synced


@pytest.mark.long
def test_an_update_that_cannot_be_applied_causes_a_rebuild(domain: Domain) -> None:
    insertion = domain.request("INSERT INTO t (name) VALUES ('synced')", uploads=False)
    cursor, synced = domain.state.sync(), domain.content
    with pytest.raises(StoreError, match="cannot apply"):
        domain.state.apply_updates([SequencedUpdate(cursor, insertion.update)], cursor)
    has_resumed = domain.restart("shutdown")
    assert domain.content == synced
    assert not has_resumed


@pytest.mark.long
@pytest.mark.parametrize("shared", ["mariadb"], indirect=True)
def test_a_crash_loop_keeps_the_way_back_to_acknowledged_writes(domain: Domain) -> None:
    """Each start of the server begins a new file of the binary log."""
    domain.request("INSERT INTO t (name) VALUES ('acknowledged')")
    assert domain.restart()
    store = domain.state.stores[domain.kind]
    for _ in range(20):
        store._connection.query(b"FLUSH BINARY LOGS")
    assert domain.restart()
    domain.state.stores[domain.kind].resume((domain.data / LATEST_MARK_FILE).read_text(), None)
    assert domain.sql.run("SELECT count(*) FROM t WHERE name = 'acknowledged'") == [(1,)]


@pytest.mark.long
@pytest.mark.parametrize("shared", ["mariadb"], indirect=True)
def test_a_fulltext_index_finds_every_row_after_a_start(domain: Domain) -> None:
    domain.request("CREATE TABLE f (id int PRIMARY KEY, body text, FULLTEXT (body))")
    domain.request(*(f"INSERT INTO f VALUES ({number}, 'word')" for number in range(6)))
    domain.request("DELETE FROM f WHERE id > 1")
    domain.state.stores[domain.kind]._connection.query(b"SET GLOBAL innodb_max_purge_lag_wait = 0")  # Awaits the purge.
    domain.state.sync()
    domain.restart()
    domain.request("INSERT INTO f VALUES (9, 'word')")
    assert domain.sql.run("SELECT id FROM f WHERE MATCH (body) AGAINST ('word') ORDER BY id") == [(0,), (1,), (9,)]


@pytest.mark.long
@pytest.mark.parametrize("shared", ["mariadb"], indirect=True)
def test_too_much_binary_log_causes_a_rebuild(domain: Domain, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("exec_wrapper.stores.mariadb.store._MARKED_LOG_BYTES_MAX", 50_000)
    synced = domain.content
    domain.request("INSERT INTO t (body) VALUES (repeat('x', 60000))")
    assert not domain.restart()
    assert domain.content == synced


@pytest.mark.long
def test_a_start_resets_the_counter_of_a_large_open_transaction(domain: Domain) -> None:
    """InnoDB rolls it back in the background, while the server already accepts connections."""
    synced = domain.content
    domain.sql.run("BEGIN", *["INSERT INTO t (body) SELECT body FROM t"] * 15)
    domain.state.stores[domain.kind].mark()
    assert domain.restart()
    assert domain.content == synced
