"""Damage that no checksum shows, and healthy disks that could be taken for damaged ones."""

import mmap
import subprocess
import sys
from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random

import pytest

from exec_wrapper.protocol.wire import SCRUB_CLEAN, SCRUB_DAMAGED, SCRUB_FAILED, SCRUB_RUNNING
from exec_wrapper.scrub.innodb_pages import check_innodb_pages
from exec_wrapper.scrub.postgresql_pages import check_postgresql_pages
from exec_wrapper.scrub.steps import Scrubber, Uncovered
from exec_wrapper.stores.files.store import FileStore
from exec_wrapper.stores.redis.recorder import REWRITE_BYTES_MIN
from exec_wrapper.stores.sql_servers import POSTGRESQL_PROGRAMS
from tests.exec_wrapper.database_servers import database_server
from tests.exec_wrapper.scrub.replicas import damage_in, filled_replica, uncovered_by
from tests.exec_wrapper.stores.redis.servers import NOW_US
from tests.exec_wrapper.stores.sql_subjects import MariaDbSubject
from tests.waiting import until


def test_writes_that_are_not_captured_yet_are_no_damage_and_are_not_lost(tmp_path: Path):
    (top := tmp_path / "live").mkdir()
    (top / "moved").mkdir()
    for name in ("written", "mapped", "moved/file"):
        (top / name).write_text("old")
    with closing(FileStore("files", top, tmp_path / "shadow")) as store:
        store.open()
        (top / "written").write_text("new")
        (top / "moved").rename(top / "elsewhere")
        with (top / "mapped").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
            mapped[:] = b"new"
        assert not damage_in(store.check_disk(top))
        changes = dict(store.describe_update(store.capture().update))
        assert changes["file written"] == changes["file mapped"] == b"new"


def report_of(store: FileStore, top: Path, between_steps=lambda: None):
    scrubber = Scrubber(lambda: store.check_disk(top), count().__next__)
    while scrubber.report.state == SCRUB_RUNNING:
        between_steps()
        scrubber.step(True)
    return scrubber.report


@pytest.mark.parametrize("name", ["mapped", "mapped-shm"])
@pytest.mark.slow
def test_writes_through_a_lasting_mapping_fail_the_check_and_hide_no_damage(tmp_path: Path, name: str):
    (top := tmp_path / "live").mkdir()
    for one in ("a", name, "z"):
        (top / one).write_text(one.ljust(999))
    with closing(FileStore("files", top, tmp_path / "shadow")) as store, (top / name).open("r+b") as file:
        store.open()
        with mmap.mmap(file.fileno(), 0) as mapped:
            assert report_of(store, top).state == SCRUB_CLEAN
            report = report_of(store, top, lambda: mapped.write(b"!"))
            assert (report.state, f"{name} are not replicated" in report.text) == (SCRUB_FAILED, True), report
            for one in "az":
                files = filter(Path.is_file, (tmp_path / "shadow").rglob("*"))
                copy = next(path for path in files if path.read_text().strip() == one)
                copy.write_text("damage")
                assert report_of(store, top).state == SCRUB_DAMAGED
                copy.write_text(one.ljust(999))


@pytest.mark.parametrize("exclude", [(), ("*-wal",)])
def test_the_index_that_sqlite_maps_is_not_reported(tmp_path: Path, exclude):
    program = """if True:
        import sqlite3, sys
        database = sqlite3.connect(sys.argv[1], isolation_level=None)
        for line in sys.stdin:
            print(database.execute(line).fetchall(), flush=True)
    """
    command, pipe = [sys.executable, "-c", program, (top := tmp_path / "live") / "db"], subprocess.PIPE
    with closing(FileStore("files", top, tmp_path / "shadow", exclude)) as store:
        store.open()
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as service:
            for line in ("PRAGMA journal_mode=WAL", "CREATE TABLE t (a)", "INSERT INTO t SELECT 1", "SELECT * FROM t"):
                print(line, file=service.stdin, flush=True)
                assert service.stdout.readline()
                store.capture()
                assert not damage_in(store.check_disk(top))
            assert (top / "db-shm").exists()


@pytest.mark.db
@pytest.mark.disk
@pytest.mark.long
@pytest.mark.parametrize("kind", ["postgresql", "sql"])
def test_a_lost_write_to_an_index_is_found(kind, shim_library):
    with filled_replica(kind, shim_library) as replica:
        path = replica.disk.path / "db/data" / replica.sql.run("SELECT pg_relation_filepath('people_pkey')")[0][0]
        outdated = path.read_bytes()
        replica.write(8)
        replica.settle()
        replica.stop()
        path.write_bytes(outdated)
        replica.start()
        assert "people_pkey" in damage_in(replica.state.check_disk())


@pytest.mark.db
@pytest.mark.disk
@pytest.mark.long
def test_a_database_without_checksums_opens_and_is_named(shim_library):
    with filled_replica("postgresql", shim_library) as replica:
        content, template = replica.content(), replica.disk.path / "db/template"
        replica.stop()
        subprocess.run([f"{POSTGRESQL_PROGRAMS}/pg_checksums", "--disable", template], check=True)
        for path in template.glob("global/[0-9]*"):  # As `initdb` writes them without checksums.
            pages = bytearray(path.read_bytes())
            pages[8::8192] = pages[9::8192] = bytes(len(pages) // 8192)
            path.write_bytes(pages)
        replica.start(rebuilds=True)
        assert replica.content() == content
        assert "without data checksums" in uncovered_by(replica.state.check_disk())


@pytest.mark.db
@pytest.mark.long
def test_other_formats_of_mariadb_are_named_and_damaged_flags_are_no_other_format():
    kinds = ["", "ROW_FORMAT=COMPRESSED", "PAGE_COMPRESSED=1", "ENGINE=MyISAM", "PARTITION BY HASH (id) PARTITIONS 2"]
    with database_server("mariadb", settings={"innodb-file-per-table": "on", "innodb-page-size": "8k"}) as spec:
        subject, data = MariaDbSubject(spec), Path(spec.options["data_directory"])
        for number, kind in enumerate(kinds):
            subject.run(f"CREATE TABLE t{number} (id int PRIMARY KEY) {kind} SELECT seq AS id FROM seq_1_to_999")
        subject.run("CREATE VIEW v AS SELECT * FROM t0")
        subject.run_unlogged("FLUSH TABLES t0, t1, t2 FOR EXPORT")
        subject.disconnect()
        with closing(subject.store):
            subject.store.open()
            uncovered = uncovered_by(subject.store.check_disk(data))
        assert (uncovered.count("compressed"), uncovered.count("MyISAM"), uncovered.count("failed")) == (2, 1, 0), (
            uncovered
        )
        whole = (data / "site/t0.ibd").read_bytes()
        changes = [(57, b"\x34"), (0, bytes(512)), (0, b"\xff" * 512)]
        for content in (*(overwritten(whole, *change) for change in changes), whole[:-8192]):
            (data / "site/t0.ibd").write_bytes(content)
            assert "t0.ibd" in damage_in(step for step in check_innodb_pages(data) if not isinstance(step, Uncovered))
        (data / "site/t0.ibd").write_bytes(overwritten(whole, 0, bytes(2 * 8192)))
        assert "t0.ibd has no header" in uncovered_by(check_innodb_pages(data))


@pytest.mark.db
@pytest.mark.long
def test_mariadb_is_checked_where_its_settings_put_the_files():
    settings = {"innodb-data-home-dir": "..", "innodb-data-file-path": "first:12M;second:3M:autoextend"}
    with database_server("mariadb", settings=settings) as spec:
        subject, data = MariaDbSubject(spec), Path(spec.options["data_directory"])
        with closing(subject.store):
            subject.store.open()
            assert "only the first file" in uncovered_by(subject.store.check_disk(data))
            with (data / "../first").open("r+b") as file:
                file.seek(11 << 20)
                file.write(b"damage")
            steps = (step for step in subject.store.check_disk(data) if not isinstance(step, Uncovered))
            assert "../first" in damage_in(steps)


@pytest.mark.db
@pytest.mark.long
def test_the_pages_of_a_second_gibibyte_have_the_checksums_of_pg_checksums():
    with database_server("postgresql") as spec:
        stopped = Path(spec.options["data_directory"]).with_name("template")
        (stopped / "base/5/99999.1").write_bytes((stopped / "base/5/1259").read_bytes())
        assert "99999.1" in damage_in(check_postgresql_pages(stopped))
        for action in ("--disable", "--enable"):
            subprocess.run([f"{POSTGRESQL_PROGRAMS}/pg_checksums", "--no-sync", action, stopped], check=True)
        assert not damage_in(check_postgresql_pages(stopped))


def overwritten(content: bytes, offset: int, data: bytes) -> bytes:
    return content[:offset] + data + content[offset + len(data) :]


@pytest.mark.db
def test_a_tablespace_that_has_lost_its_beginning_or_its_end_is_damaged(tmp_path: Path):
    with database_server("mariadb") as spec:
        whole = (Path(spec.options["data_directory"]).with_name("template") / "ibdata1").read_bytes()
    starts = [byte * size for byte in (b"\0", b"\xff") for size in (512, 4096, 1 << 17)]
    for content in (*(overwritten(whole, 0, start) for start in starts), b"", whole[: 1 << 20], whole):
        (tmp_path / "ibdata1").write_bytes(content)
        is_whole = content is whole
        assert bool(damage_in(check_innodb_pages(tmp_path))) != is_whole


@pytest.mark.db
@pytest.mark.disk
@pytest.mark.long
def test_the_files_that_redis_has_rewritten_after_the_last_request_are_checked(shim_library):
    with filled_replica("redis", shim_library) as replica:
        replica.state.stores["redis"].call(NOW_US, b"SET", b"large", Random(0).randbytes(REWRITE_BYTES_MIN))
        replica.state.capture(replica.state.cursor())
        (manifest,) = replica.disk.path.rglob("appendonly.aof.manifest")
        until(lambda: ".1." not in manifest.read_text(), "Redis has rewritten its log")
        base, log = sorted(manifest.parent.glob("*.2.*"))
        for path, offset in [(base, 1 << 20), *((manifest, at) for at in (9, 20, 35, 42, 43))]:
            with replica.disk.changed(path, offset):
                # As after some hours, the page cache no longer has the file.
                subprocess.run(["dd", f"if={path}", "iflag=nocache", "count=0", "status=none"], check=True)
                assert path.name in damage_in(replica.state.check_disk())
        for path in (base, log, manifest):
            lost = path.rename(replica.disk.path / "lost")
            assert "missing" in damage_in(replica.state.check_disk())
            lost.rename(path)
        assert not damage_in(replica.state.check_disk())
