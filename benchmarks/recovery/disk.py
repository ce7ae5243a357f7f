"""Checks the manual's disk formula against the peaks of one server's host, for each kind of store.

    python -m benchmarks.recovery.disk --size-mib 64 mariadb state

After a fill and two recoveries, a client overwrites all data, so that the journals are compacted. It continues
during a resilient recovery, a repair with a kept disk, and a backup. The peaks of the disks rarely coincide, so each is
compared with its own term of the formula. Space that does not grow with the data is counted apart: an empty domain,
the logs that have a limit of their own, and what recent writes leave in a database's files. The exit code
is 1 if a term is exceeded.
"""

# ruff: noqa: S608 - the statements are put together from constants

import argparse
import itertools
import os
import re
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.harness.cell import MeasuredCell
from benchmarks.harness.disk_use import File, named_files, unnamed_files
from benchmarks.harness.environment import environment
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.report import Report, print_line, write_report
from benchmarks.harness.run_directory import measuring_in
from benchmarks.recovery.single import run_recovery, wait_until_at_rest
from benchmarks.recovery.targets import MIB
from benchmarks.sql.cell import first_process
from benchmarks.stores.cells import STORES, Place, Store
from replica_manager.config.schema import BackupSection, UpdatesSection
from replica_manager.deploy.machine.cell import ignore, wait_until
from replica_manager.server.domains.clean_disk_files import CleanDiskFiles
from replica_manager.server.domains.disks import DomainStorage
from replica_manager.server.settings import SYNC_MS
from replica_manager.state.backups.writing import take_backup
from replica_manager.system import scratch
from replica_manager.system.directories import data_directory

DOMAINS: Final = 3
"""`D` of the formula: two serving domains and a kept disk, each at its peak. The fresh domain has its own term."""
SNAPSHOTS: Final = 2
PIECES_PER_MIB: Final = 4
"""A request writes one piece."""
PASS_S: Final = 60.0
"""The time in which the client overwrites all data."""
RECENT_S: Final = 600.0
"""A database's files may grow by the writes of this time. In PostgreSQL, a changed row leaves a dead one and four
records in the tables that capture changes, and autovacuum may take two minutes to remove them."""
SAMPLE_S: Final = 0.1
_LOGS: Final = re.compile(r"/pg_wal/|/binlog\.\d+$|/ib_logfile|/spare/state/#\d+ \(deleted\)$|^/memfd:|^/dev/shm/")
"""A database's log, the changes since the last sync, and shared memory."""


class Kind(NamedTuple):
    """A kind of store: its factors in docs/install.md, and commands of `benchmarks.stores.cases`."""

    title: str
    peak: int
    fresh: int
    live: str
    """Matches the paths of the files that the service would have without SPARE."""
    set_up: Sequence[str]
    fill: Sequence[str]
    overwrite: str
    """`{piece}` is the number of a piece, `{first}` and `{last}` are those of its rows, and `{salt}` is new."""

    @property
    def clean(self) -> int:
        """The factor of two clean disks with their updates, and of a rebuild."""
        return 3 * self.fresh + 2

    @property
    def host(self) -> int:
        """The factor of a whole host."""
        return DOMAINS * self.peak + self.fresh + SNAPSHOTS + self.clean


_ROWS: Final = 256
_BODY: Final = "repeat(md5(concat(id, '{salt}')), 32)"
_WRITE: Final = f"write {{piece}} 0 {MIB // PIECES_PER_MIB}"
_SET: Final = (
    "EVAL \"for n = {first}, {last} do local parts = {{}} for i = 1, 25 do parts[i] = redis.sha1hex(n .. '{salt}' .. i)"
    " end redis.call('SET', 'key' .. n, table.concat(parts)) end\" 0"
)


def _database(live: str, numbers: str) -> Kind:
    create = "CREATE TABLE t (id int PRIMARY KEY, body varchar(1024))"
    overwrite = f"UPDATE t SET body = {_BODY} WHERE id BETWEEN {{first}} AND {{last}}"
    return Kind(
        "MariaDB or PostgreSQL", 4, 2, live, [create], [f"INSERT INTO t SELECT id, {_BODY} FROM {numbers}"], overwrite
    )


_POSTGRESQL: Final = _database("/data/base/", "generate_series({first}, {last}) id")
KINDS: Final = {
    "mariadb": _database("/data/ibdata1$", "(SELECT seq AS id FROM seq_{first}_to_{last}) numbers"),
    "postgresql": _POSTGRESQL,
    "sql": _POSTGRESQL,
    "state": Kind("Files", 5, 3, "/var/lib/site/", [], ["create {piece}", _WRITE], _WRITE),
    "redis": Kind("Redis", 7, 3, r"\.base\.rdb$", [], [_SET], _SET),
    "nfs": Kind("The record store", 3, 1, r"/records-\d+\.db$", [], ["create {piece}", _WRITE], _WRITE),
}


class Peaks:
    """The highest use of server 0's host so far. A sample has the bytes of each part, without the fixed ones."""

    def __init__(self, cell: MeasuredCell, kind: Kind, backups: Path) -> None:
        """The cell must be empty."""
        self._storage, self._manager = DomainStorage(cell.config, 0), cell.manager_pid(0)
        self._clean_files = CleanDiskFiles(cell.config, 0)
        self._live, self._backups = re.compile(kind.live), backups
        self.snapshot_bytes = self.loaded_bytes = 0
        """The size of a backup, and that of the live files of a fresh domain."""
        self.by_part: Counter[str] = Counter()
        """By domain, and for `spool`, `clean`, `backup` and `host`. Of any one domain: `live`, `recent` and `logs`."""
        self.has_seen_compaction = False
        self._empty_live_bytes = self.empty_bytes = 0
        self.sample()
        self._empty_live_bytes = self.by_part["live"]
        self.empty_bytes = max(self.of_domains().values())
        self.by_part.clear()

    def of_domains(self) -> dict[str, int]:
        """Return the peak of each domain."""
        return {part: size for part, size in self.by_part.items() if part.startswith("s0.")}

    def sample(self) -> None:
        """Look at all files once."""
        unnamed, parts = unnamed_files(self._manager), Counter[str]()
        for disk, domain in self._storage.disks():
            files = [*named_files(disk), *unnamed.get(domain, ())]
            parts[domain] = self._data_bytes(files)
            live = sum(size for path, size in files if self._live.search(path)) - self._empty_live_bytes
            recent = max(0, live - self.loaded_bytes) if self.loaded_bytes else 0
            parts[domain] -= recent
            logs = sum(size for path, size in files if _LOGS.search(path))
            self.by_part |= Counter(live=live, recent=recent, logs=logs)
            sizes = {os.path.basename(path): size for path, size in files if "/journal" in path}
            if "journal.next" in sizes and sizes.get("journal", 0) > self.snapshot_bytes > 0:
                self.has_seen_compaction = True
                parts[domain] += max(0, self.snapshot_bytes - sizes["journal.next"])  # Its full size is soon over.
        for path, size in unnamed[""]:
            parts["clean" if path.startswith(str(self._clean_files.directory)) else "spool"] += size
        for entry in self._clean_files.unused(()):
            files = list(named_files(entry))
            is_disk = entry.parent in self._clean_files.storage
            parts["clean"] += self._data_bytes(files) if is_disk else sum(size for _, size in files)
        instances = [path for path in scratch.PARENT.glob("spare-instance-*") if scratch.locks_around(path)]
        parts["backup"] = sum(self._data_bytes(list(named_files(path))) for path in instances)
        parts["backup"] += sum(size for _, size in named_files(self._backups))
        self.by_part |= parts | Counter(host=parts.total())

    def _data_bytes(self, files: Sequence[File]) -> int:
        return max(0, sum(size for path, size in files if not _LOGS.search(path)) - self.empty_bytes)


def measure(name: str, directory: Path, images: Path, size_mib: int, report: Report) -> dict[str, Any]:
    """Return the peaks of one kind of store in MiB, and the terms that they exceed.

    Raises:
        ControlError, ImageError, NotInTime: the cell cannot be started, or does not finish a step.
        LoadFailed: a request has failed, or the run has missed a situation that it should measure.
    """
    kind, pieces = KINDS[name], size_mib * PIECES_PER_MIB
    with ExitStack() as stack:
        store = STORES[name](Place(stack, directory / name, images, UpdatesSection().refresh_updates_max, report))
        cell, backups = store.cell, stack.enter_context(scratch.disposable_directory("spare-disk-"))
        for command in kind.set_up:
            store.run([command], False)
        peaks = Peaks(cell, kind, backups)
        report(f"{name}: writing {size_mib} MiB")
        for piece, template in itertools.product(range(pieces), kind.fill):
            store.run([command_of(template, piece, 0)], False)
        with repeating(peaks.sample, SAMPLE_S):
            peaks.snapshot_bytes = _back_up(cell, backups)
            former = peaks.of_domains()
            run_recovery(cell, ignore, is_resilient=True)
            (fresh_bytes,) = (size for domain, size in peaks.of_domains().items() if domain not in former)
            # Later, both also hold the writes during a recovery, which the manual counts apart.
            at_rest = {"fresh": fresh_bytes, "snapshots": peaks.by_part["spool"]}
        # The fill was not paced, so it has left more recent writes in a database's files than the load will.
        run_recovery(cell, ignore)
        peaks.by_part.clear()
        peaks.sample()
        peaks.loaded_bytes = peaks.by_part["live"]
        with repeating(peaks.sample, SAMPLE_S):
            _disturb(store, kind, pieces, backups, peaks, lambda line: report(f"{name}: {line}"))
    if name != "nfs" and not peaks.has_seen_compaction:
        raise LoadFailed(f"{name}: no sample has seen a compaction; raise --size-mib")
    return _compare(kind, peaks, at_rest, size_mib)


def _disturb(store: Store, kind: Kind, pieces: int, backups: Path, peaks: Peaks, report: Report) -> None:
    cell, written = store.cell, list[int]()

    def overwrite() -> None:
        store.run([command_of(kind.overwrite, len(written) % pieces, 1 + len(written))], False)
        written.append(0)

    with repeating(overwrite, PASS_S / pieces) as require_running:
        report("overwriting all data")
        wait_until(lambda: require_running() and len(written) > 1.25 * pieces, "all data is overwritten", 3600)
        report("a resilient recovery")
        run_recovery(cell, ignore, is_resilient=True)
        report("a repair with a kept disk")
        newest = cell.newest_events()
        process_of = partial(first_process, cell) if cell.config.service.image else cell.domain_pid
        for pid in [process_of(name) for name, row in cell.own_domains().items() if row.role == "passive"]:
            os.killpg(os.getpgid(pid), signal.SIGKILL)
        wait_until(lambda: cell.events_since({0: newest[0]}, ["set_aside"]), "a disk is kept")
        wait_until_at_rest(cell)
        report("a backup")
        _back_up(cell, backups)


def _compare(kind: Kind, peaks: Peaks, at_rest: dict[str, int], size_mib: int) -> dict[str, Any]:
    data_bytes = max(peaks.snapshot_bytes, peaks.loaded_bytes)
    found = {"domain": max(peaks.of_domains().values()), **at_rest}
    found |= {part: peaks.by_part[part] for part in ("clean", "backup", "host")}
    found["host, if all peaks coincide"] = DOMAINS * found["domain"] + found["clean"] + sum(at_rest.values())
    terms = {"domain": kind.peak, "fresh": kind.fresh, "snapshots": SNAPSHOTS, "backup": kind.fresh + 1}
    terms |= {"clean": kind.clean, "host": kind.host}
    # A journal is compacted at a sync, so it also has the updates since the one before, with old and new rows.
    written_bytes_per_s = size_mib * MIB / PASS_S
    batch_bytes = 2 * written_bytes_per_s * SYNC_MS / 1000
    exceeded = [part for part, factor in terms.items() if found[part] > factor * data_bytes + batch_bytes]
    exceeded += ["recent"] * (peaks.by_part["recent"] > RECENT_S * written_bytes_per_s)
    return {
        "data_mib": round(data_bytes / MIB, 1),
        "snapshot_mib": round(peaks.snapshot_bytes / MIB, 1),
        "empty_domain_mib": round(peaks.empty_bytes / MIB, 1),
        "logs_mib": round(peaks.by_part["logs"] / MIB, 1),
        "recent_mib": round(peaks.by_part["recent"] / MIB, 1),
        "factors": {part: round(size / data_bytes, 2) for part, size in found.items()},
        "terms": terms | {"host, if all peaks coincide": kind.host},
        "exceeded": exceeded,
    }


def command_of(template: str, piece: int, salt: int) -> str:
    return template.format(piece=piece, first=piece * _ROWS + 1, last=(piece + 1) * _ROWS, salt=f"-{salt}-")


def _back_up(cell: MeasuredCell, directory: Path) -> int:
    """Take a backup, have it tested, and delete it. Return its size."""
    outcome = take_backup(cell.config, BackupSection(directory=str(directory)), ignore)
    assert outcome is not None
    if outcome.trial.result != "verified":
        raise LoadFailed(f"the backup is not verified: {outcome.trial.reason}")
    size_bytes = outcome.path.stat().st_size
    outcome.path.unlink()
    return size_bytes


@contextmanager
def repeating(work: Callable[[], None], interval_s: float) -> Iterator[Callable[[], bool]]:
    """Repeat `work` in a thread. The function that is provided raises its error, as does the end of the block."""
    is_over = threading.Event()

    def repeat() -> None:
        while not is_over.is_set():
            began_s = time.monotonic()
            work()
            is_over.wait(began_s + interval_s - time.monotonic())

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        try:
            yield lambda: not running.done() or bool(running.result())
        finally:
            is_over.set()
        running.result()


def main() -> int:
    """Run the command line, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stores", nargs="*", default=list(KINDS), help=f"some of {', '.join(KINDS)}; by default all")
    parser.add_argument("--directory", type=Path, default=data_directory() / "bench/disk")
    parser.add_argument("--images", type=Path, default=data_directory() / "images")
    parser.add_argument("--size-mib", type=int, default=64, help="size of the data")
    options = parser.parse_args()
    if not 16 <= options.size_mib <= 400 or not set(options.stores) <= KINDS.keys():
        parser.error(f"the size must be 16 to 400, and the stores are {', '.join(KINDS)}")
    if os.geteuid() and options.stores != ["nfs"]:
        parser.exit(1, "all stores but nfs need root\n")
    directory, found = options.directory.absolute(), {}
    with measuring_in(directory):
        for name in options.stores:
            try:
                own = found[name] = measure(name, directory, options.images.absolute(), options.size_mib, print_line)
            except LoadFailed as error:
                parser.exit(1, f"{error}\n")
            write_report(directory, {**environment(), "stores": found})
            print_line(f"{name}: " + ", ".join(f"{key} {own[key]}" for key in own if key.endswith("_mib")))
            for part, factor in own["factors"].items():
                print_line(f"  {part:<28}{factor:6.2f} times the data; formula {own['terms'][part]:>2}")
            print_line(f"  exceeded: {', '.join(own['exceeded']) or 'nothing'}")
    return int(any(own["exceeded"] for own in found.values()))


if __name__ == "__main__":
    sys.exit(main())
