"""The library that a service's processes preload (`shim.c`, `preload/`, `agreed/`), and the adapter's side of it.

In:     the agreed time and seed of each request, and what it may do with the stores.
Out:    the environment that loads the library; what the processes did, such as a refused write.
Owns:   the memory page that both sides share, and the detection of programs that bypass the library.

Each *lane*, a copy of the application or a connection for SQL clients, has its own page. A request is *open* while the
page has its time and seed.
"""

import ctypes
import hashlib
import mmap
import os
import re
import socket
import struct
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from ctypes import c_char, c_int32, c_int64, c_uint8, c_uint16, c_uint32, c_uint64
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from exec_wrapper.adapters.http.process_table import has_tag
from exec_wrapper.errors import UsageError

SOURCE = Path(__file__).with_name("shim.c")
SUPERVISOR = "../supervisor/supervisor.c"
"""For `whole_source`."""
# A service sees the paths of the hooks in its environment and its stack traces, and may put them into a reply. They
# must be equal in the images of all releases, which vote against each other during a roll-out.
PYTHON_HOOK = Path(__file__).parents[1] / "python_hook"
_HOOKS = Path(__file__).parents[1] / "hooks"
STATIC_SENDMAIL = "/usr/local/lib/spare-sendmail"
"""In an image with a container: a `sendmail` that needs nothing from the container."""
_JAVA_OPTIONS = _HOOKS / "java.options"
"""The builder adds this file, and the agent that it loads, to an image with a JVM."""
_IDS_MAX = 64
_WORKER_WAIT_S = 0.0005
"""About the cost of a barrier probe."""

FIXED_ADDRESSES_VARIABLE = "SPARE_FIXED_ADDRESSES"
"""`http.launcher` starts a program that has this variable without address randomization."""
PLAIN_ARITHMETIC = {
    # NumPy 2.4 knows the first four names, and earlier releases the others. Each only warns of those that it does not.
    "NPY_DISABLE_CPU_FEATURES": "X86_V3 X86_V4 AVX512_ICL AVX512_SPR AVX F16C FMA3 AVX2 AVX512F AVX512CD AVX512_KNL "
    "AVX512_KNM AVX512_SKX AVX512_CLX AVX512_CNL",
    "OPENBLAS_CORETYPE": "Nehalem",
    "MKL_CBWR": "COMPATIBLE",
    "ATEN_CPU_CAPABILITY": "default",
    "ONEDNN_MAX_CPU_ISA": "SSE41",
}
"""These libraries round differently on each kind of processor. The variables select their code for x86-64-v2."""
LANES_MAX = PARKED_MAX = 16
READ_WRITE, READ_ONLY, NO_DATABASE = range(3)
"""What a lane may do with the stores. With `NO_DATABASE`, a database closes the lane's connections."""

ELF_HEAD_BYTES = 8192
UNSUPPORTED = "is static and not written in Go, so it bypasses the shim"
REMEDY = (
    "use a dynamically linked program, or a supported release of Go; if this one needs neither the agreed time "
    "nor random numbers, write preload = false in its [[process]]"
)
_OWN_NOTE = b"\x0f" + bytes(11) + b"spare-sendmail\0"
"""See sendmail.c."""
_PT_INTERP = 3
_SEGMENT = struct.Struct("<I4xQ16xQ")
LOGGED_WRITES_MAX = 2048
_LOGGED_WRITE = struct.Struct("=5Q")
_CHECK_FACTOR = 0x9E3779B97F4A7C15
"""See `end_write` in preload/writes.c."""


class _Sleep(ctypes.Structure):
    _fields_ = (("thread", c_int64), ("due_ns", c_int64))


class _ForeignFile(ctypes.Structure):
    _fields_ = (("device", c_uint64), ("inode", c_uint64), ("user", c_uint64), ("time_us", c_int64))


class _Ids(ctypes.Structure):
    _fields_ = (("count", c_uint32), ("ids", c_uint32 * _IDS_MAX))

    def get(self) -> list[int] | None:
        """Return the sorted ids, or None if there were too many to list."""
        return sorted(self.ids[: self.count]) if self.count <= _IDS_MAX else None

    def set(self, ids: Sequence[int]) -> None:
        self.ids[: min(len(ids), _IDS_MAX)], self.count = ids[:_IDS_MAX], len(ids)


class SqlFields(ctypes.Structure):
    """The part of a page that a database for SQL clients uses."""

    CHANGED_SESSION, COMMITTED, READ_CONTEXT, MARKED_TEMPORARY = 1, 2, 4, 8
    DREW_VALUE, SET_VALUE, MET_NOWAIT, READ_SEQUENCE = 16, 32, 64, 128
    """The bits of `effects`."""

    _fields_ = (
        ("next_oid", c_uint32),
        ("has_changed_catalog", c_uint8),
        ("forbids_commit", c_uint8),
        ("effects", c_uint8),
        ("isolation", c_uint8),
        ("temporary_schema", c_uint32),
        ("timeouts_ms", c_int32 * 5),
        ("statement_deadline_ns", c_int64),
        ("first_lock", c_uint32),
        ("cursor_count", c_uint32),
        ("is_probe", c_uint8),
        ("sharing", c_uint8),
        ("stop", c_uint8),
        ("has_read", c_uint8),
        ("forbids_locks", c_uint8),
        ("names_holders", c_uint8),
        ("reads_latest", c_uint8),
        ("has_context", c_uint8),
        ("logged_bytes", c_uint32),
        ("snapshot_xmin", c_uint32),
        ("snapshot_xmax", c_uint32),
        ("snapshot_running", _Ids),
        ("holders", _Ids),
        ("sequences", _Ids),
        ("unshared_tables", _Ids),
        ("shared_bytes_max", c_uint32),
        ("notification_bytes_max", c_uint32),
        ("revision", c_uint8),
        ("has_locked", c_uint8),
        ("is_irreversible", c_uint8),
        ("has_moved_cursors", c_uint8),
        ("command_uses", c_uint8),
        ("has_prepared", c_uint8),
        ("kept_plans_max", c_uint8),
    )

    def begin_transaction(self) -> None:
        """Forget what the last transaction of the lane has done."""
        self.effects = self.sharing = self.stop = self.logged_bytes = self.snapshot_xmax = 0
        self.reads_latest = self.sequences.count = 0


class _Page(ctypes.Structure):
    """This layout must match `struct shared_page` in agreed/layout.c, which describes the fields."""

    _fields_ = (
        ("generation", c_uint64),
        ("time_us", c_int64),
        ("key", c_uint8 * 32),
        ("pid_offset", c_uint32),
        ("process_count", c_uint32),
        ("acceptor_count", c_uint32),
        ("acceptors", c_int32 * 16),
        ("idle_acceptor", c_int32),
        ("member_count", c_uint32),
        ("members", c_int32 * 64),
        ("sleeps", _Sleep * 32),
        ("may_have_loop", c_uint32),
        ("worker_count", c_uint32),
        ("workers", c_int32 * 16),
        ("asked_threads", c_uint32 * 32),
        ("draws", c_uint32 * 1000),
        ("redis_draws", c_uint32),
        ("local_calls", c_uint32),
        ("daemon", c_uint8),
        ("holds_pops", c_uint8),
        ("has_server_called", c_uint8),
        ("clock_reads", c_uint32),
        ("tick_count", c_uint32),
        ("wall_reads", c_uint32),
        ("start_time_us", c_int64),
        ("was_refused", c_uint32),
        ("lane", c_uint32),
        ("access", c_uint8),
        ("keeps_server", c_uint8),
        ("client_port", c_uint16),
        ("adapter_pid", c_int32),
        ("database_messages", c_uint32),
        ("redis_messages", c_uint32),
        ("stray_pid", c_int32),
        ("stray_program", c_char * 32),
        ("alarms", _Sleep * 32),
        ("daemon_monotonic_ns", c_int64),
        ("run_time_us", c_int64),
        ("lists_launches", c_uint8),
        ("has_notified", c_uint8),
        ("parked", c_uint64 * (3 * PARKED_MAX)),
        ("stores", c_char * 2048),
        ("terminators", c_uint8 * (32 * 6)),
        ("unknown_host", c_char * 272),
        ("database_ports", c_uint16 * 2),
        ("database_threads", c_uint32 * 128),
        ("mapping_count", c_uint32),
        ("foreign_count", c_uint32),
        ("foreign_files", _ForeignFile * 1024),
        ("command_count", c_uint64),
        ("write_count", c_uint64),
        ("writes", c_uint8 * (_LOGGED_WRITE.size * LOGGED_WRITES_MAX)),
        ("backends", c_int32 * 2 * 1024),
        ("console_device", c_uint64),
        ("console_inode", c_uint64),
        ("excluded_paths", c_uint8 * 1536),
        ("mapped_path_bytes", c_uint32),
        ("mapped_paths", c_uint8 * 4096),
        ("has_started", c_uint8),
        ("mapped_inodes", c_uint8 * 128),
        ("has_mapped_inodes", c_uint8),
        ("guards_files", c_uint8),
        ("is_mapping_refused", c_uint8),
        ("new_path_bytes", c_uint32),
        ("refused_path", c_char * 256),
        ("new_paths", c_uint8 * 3072),
        ("sql", SqlFields),
        ("cache_path_bytes", c_uint32),
        ("cache_hashes", c_uint64 * 256),
        ("cache_paths", c_uint8 * (4 << 20)),
    )


_PAGE_BYTES = ctypes.sizeof(_Page)
_PER_REQUEST = slice(_Page.time_us.offset, _Page.was_refused.offset)
_ZEROS = bytes(_PER_REQUEST.stop - _PER_REQUEST.start)
_SLEEPS = slice(_Page.sleeps.offset, _Page.sleeps.offset + _Page.sleeps.size)
_FILE_GUARD = slice(_Page.is_mapping_refused.offset, _Page.new_paths.offset + _Page.new_paths.size)
_ALARMS = slice(_Page.alarms.offset, _Page.alarms.offset + _Page.alarms.size)


class FileReport(NamedTuple):
    """What a service has done outside the stores, with the paths as it sees them."""

    new_paths: Sequence[str] = ()
    refused_path: str = ""
    is_mapping_refused: bool = False


def compile_command(output: str, source: str = str(SOURCE)) -> list[str]:
    """Return the command that builds the shim."""
    return ["gcc", "-O2", "-shared", "-fPIC", "-fno-delete-null-pointer-checks", "-o", output, source, "-ldl"]


def whole_source(read: Callable[[str], bytes], main: str = SOURCE.name) -> bytes:
    """Return a program's source as one file. `read` returns a file, given its path relative to this package."""
    directory = os.path.dirname(main)
    return re.sub(rb'#include "(.+)"\n', lambda match: read(os.path.join(directory, match[1].decode())), read(main))


def musl_library(library: str) -> str:
    """Return the path of the shim for musl, given that of the shim for glibc."""
    return library.removesuffix(".so") + "-musl.so"


def library_for(program: str, library: str) -> str:
    """Return the shim that the loader of `program` needs, given the path of the shim for glibc."""
    try:
        with open(program, "rb") as file:
            place = _loader_place(file.read(ELF_HEAD_BYTES))
            loader = os.pread(file.fileno(), min(place[1], ELF_HEAD_BYTES), place[0]) if place else b""
    except (OSError, OverflowError):  # Starting the program reports this.
        return library
    return musl_library(library) if b"ld-musl-" in loader else library


def _loader_place(head: bytes) -> tuple[int, int] | None:
    """Return the offset and the size of the loader's path in a 64-bit ELF file."""
    if not head.startswith(b"\x7fELF\x02\x01") or len(head) < 64:
        return None
    table_offset, entry_bytes, entry_count = struct.unpack_from("<Q14xHH", head, 32)
    for index in range(entry_count):
        start = table_offset + index * entry_bytes
        kind, offset, size = _SEGMENT.unpack(head[start : start + _SEGMENT.size].ljust(_SEGMENT.size, b"\0"))
        if kind == _PT_INTERP:
            return offset, size
    return None


def is_unsupported(path: str) -> bool:
    """Return whether the file is a program that bypasses the shim; False if it cannot be read."""
    try:
        with open(path, "rb") as program:
            return ignores_preloading(os.path.realpath(path), program.read(ELF_HEAD_BYTES))
    except OSError:
        return False


def ignores_preloading(path: str, head: bytes) -> bool:
    """Return whether a program, given its first bytes, is a 64-bit ELF file that is static or written in Go."""
    if not head.startswith(b"\x7fELF\x02\x01") or len(head) < 64 or os.path.basename(path).startswith("ld-"):
        return False
    return (_loader_place(head) is None and _OWN_NOTE not in head) or b"\x04\0\0\0Go\0\0" in head


class Shim:
    """Publishes each request's time and seed to the processes that have loaded the shim, and reads their reports."""

    def __init__(
        self,
        library: str,
        run_directory: Path,
        lane: int = 0,
        store_paths: Sequence[str] = (),
        first: "Shim | None" = None,
    ) -> None:
        """Create the page of a lane in `run_directory`. `store_paths` are the directories of the file stores."""
        self._library = library
        self._first = first
        """The shim of lane 0; None in lane 0 itself."""
        self.fixes_addresses = False
        """Whether `preloaded` asks for `Description.fixed_addresses`."""
        self.set_file_times: Callable[[dict[tuple[int, int, int], int]], None] = lambda _times: None
        """Called after a request that could not give some files the agreed time; see `FileStore.set_times`."""
        self.stamp_mapped_writes: Callable[[int], None] = lambda _time_us: None
        """Called after a request that may have written through a mapping; see `FileStore.stamp_mapped_writes`."""
        self._path = _page_path(run_directory, lane)
        run_directory.mkdir(parents=True, exist_ok=True)
        self._path.unlink(missing_ok=True)
        with self._path.open("x+b") as file:
            # World-writable, because the service's processes update counters in the page whichever user they run as.
            os.fchmod(file.fileno(), 0o666)
            file.truncate(_PAGE_BYTES)
            self._memory = mmap.mmap(file.fileno(), _PAGE_BYTES)
        self._page = _Page.from_buffer(self._memory)
        self._generation = 0
        self._page.lane, self._page.adapter_pid = lane, os.getpid()
        stores = b"".join(os.fsencode(path) + b"\0" for path in store_paths)[: _Page.stores.size - 2]
        self._memory[_Page.stores.offset : _Page.stores.offset + len(stores)] = stores

    def preloaded(self, environment: dict[str, str], is_database: bool = False) -> dict[str, str]:
        """Return `environment` with the variables that load the shim and the hooks, and that fix hash orders."""
        added = {"SPARE_SHIM_PAGE": str(self._path), "PYTHONHASHSEED": "0"}
        for name, first, separator in (
            ("LD_PRELOAD", self._library, ":"),
            ("PYTHONPATH", str(PYTHON_HOOK), ":"),
            # Scripts run `node $NODE_OPTIONS`, where quotes would become part of the path.
            ("NODE_OPTIONS", ('--require="%s"' if " " in str(_HOOKS) else "--require=%s") % (_HOOKS / "node.cjs"), " "),
            ("RUBYOPT", f"-r{_HOOKS / 'ruby.rb'}", " "),
            ("PERL5OPT", f"-I{_HOOKS} -MSpareHook", " "),
            *([("JAVA_TOOL_OPTIONS", _JAVA_OPTIONS.read_text("ascii"), " ")] if _JAVA_OPTIONS.exists() else ()),
            # libm and Go round differently on a processor with fused multiply-add.
            ("GLIBC_TUNABLES", "glibc.cpu.hwcaps=-FMA,-FMA4", ":"),
            ("GODEBUG", "cpu.fma=off", ","),
        ):
            added[name] = first + separator + environment[name] if environment.get(name) else first
        if is_database:
            added["SPARE_SHIM_DATABASE"] = "1"
        elif self.fixes_addresses:
            added[FIXED_ADDRESSES_VARIABLE] = "1"
        # With one thread in its pool, Node.js finishes operations in the order in which they began.
        orders = {"PERL_HASH_SEED": "0x53", "PERL_PERTURB_KEYS": "0", "UV_THREADPOOL_SIZE": "1"}
        return {**orders, **PLAIN_ARITHMETIC, **environment, **added}

    @contextmanager
    def request(self, timestamp_us: int, seed: bytes) -> Iterator[None]:
        """Publish a request's time and seed in the page for the duration of the block."""
        self.begin(timestamp_us, seed)
        try:
            yield
        finally:
            self._page.generation = 0
            if self._page.mapping_count and self.access == READ_WRITE:
                self.stamp_mapped_writes(self.file_time_us())
            if self._page.foreign_count and self.access == READ_WRITE:
                files = self._page.foreign_files[: self._page.foreign_count]
                # Two threads may have listed a file at once. The shim then keeps the first entry up to date.
                self.set_file_times({(file.device, file.inode, file.user): file.time_us for file in reversed(files)})

    def mark_start(self) -> None:
        """Say that the open request starts the application, whose processes outlive it and so keep their real ids."""
        self._page.pid_offset = 2**32 - 1

    def begin(self, timestamp_us: int, seed: bytes) -> None:
        """Publish a request's time and seed until the next request."""
        self._memory[_PER_REQUEST], self._page.foreign_count = _ZEROS, 0
        self._page.start_time_us = timestamp_us
        self._page.pid_offset = int.from_bytes(self._publish(timestamp_us, seed)[:3], "big")
        self._generation += 1
        self._page.generation = self._generation

    # ── supervisors ──

    @property
    def daemon_clocks(self) -> tuple[str, int, int]:
        """Where a supervisor keeps its clocks. The databases follow that wall clock."""
        return str(self._path), _Page.daemon_monotonic_ns.offset, _Page.time_us.offset

    def has_sleeping_thread(self, ignored_tag: int) -> bool:
        """Return whether a thread without a supervisor and this tag is in a timed wait that it began in the request."""
        threads = self.sleeps() if any(self._memory[_SLEEPS]) else ()
        return any(os.path.exists(f"/proc/{thread}") and not has_tag(thread, ignored_tag) for thread in threads)

    @property
    def time_us(self) -> int:
        """The time of the open request. Ticks advance it, and so does a daemon's supervisor."""
        return int(self._page.time_us)

    def file_time_us(self) -> int:
        """Return the time of the files that the last request has written."""
        return int(self._page.run_time_us if self._page.daemon else self._page.start_time_us)

    def set_run_time(self, timestamp_us: int) -> None:
        """Give this time to the files that a daemon writes."""
        self._page.run_time_us = timestamp_us

    def advance_run_time(self, timestamp_us: int) -> None:
        """Like `set_run_time`, unless that time is later already."""
        self._page.run_time_us = max(self._page.run_time_us, timestamp_us)

    def keep_server(self, is_kept: bool) -> None:
        """Say whether the server is kept, so that any other process is a command or a job."""
        self._page.keeps_server = is_kept

    def name_daemon(self, number: int, holds_pops: bool = False) -> None:
        """Say which daemon runs in the open request, counted from 1, and whether Redis is to give it no further job."""
        self._page.daemon, self._page.holds_pops = number, holds_pops

    def take_notification(self) -> bool:
        """Return whether the service has asked PostgreSQL to send one since the last call, even if nobody listens."""
        has_notified, self._page.has_notified = bool(self._page.has_notified), 0
        return has_notified

    @property
    def notifications_path(self) -> Path:
        """Where PostgreSQL leaves the notifications for daemons; see preload/listeners.c."""
        return self._path.with_name(self._path.name + "-notifications")

    @property
    def has_local_calls(self) -> bool:
        """Whether that daemon has opened a connection that may lead to the application."""
        return bool(self._page.local_calls)

    @property
    def has_server_called(self) -> bool:
        """Whether another process than that daemon has begun a mail or a call."""
        return bool(self._page.has_server_called)

    def list_launches(self) -> None:
        """Have every process of a container list how it was started; see preload/parking.c."""
        self._page.lists_launches = True

    def park(self, programs: Sequence[tuple[int, int, bool]]) -> None:
        """Keep programs from running. Each has the `digest`, `mark` and `detaches` of a `Lasting`."""
        self._page.parked[: 3 * len(programs)] = [number for program in programs for number in program]

    # ── files outside the stores; see agreed/unreplicated.c ──

    def backend_process(self, connection_id: int) -> int:
        """Return the process of a connection to PostgreSQL; see preload/backend_ids.c."""
        used = takewhile(lambda entry: entry[1], self._page.backends)
        return next((process for agreed, process in used if agreed == connection_id), connection_id)

    def exclude_paths(self, patterns: Iterable[str]) -> None:
        """Let requests write to these paths outside the stores, and to the console."""
        packed = b"".join(os.fsencode(pattern) + b"!\0" for pattern in patterns)
        if len(packed) >= _Page.excluded_paths.size:
            raise UsageError(
                "state_exclude has too many paths outside `state`; combine them with `*`, or name a parent"
            )
        ctypes.memmove(self._page.excluded_paths, packed, len(packed))
        console = os.fstat(2)
        self._page.console_device, self._page.console_inode = console.st_dev, console.st_ino

    def guard_files(self, is_on: bool) -> None:
        """Say whether requests are kept from changing the other paths."""
        self._page.guards_files = is_on

    def mark_started(self, has_started: bool) -> None:
        """Say whether the start of the running server is over; see `must_be_unique` in preload/clocks.c."""
        self._page.has_started = has_started

    def mapped_paths(self) -> list[str]:
        """Return the other paths that were mapped as shared and writable while they were not guarded."""
        return _paths(self._page.mapped_paths) if self._page.mapped_path_bytes else []

    def forget_mapped_paths(self) -> None:
        ctypes.memset(self._page.mapped_paths, 0, _Page.mapped_paths.size)
        self._page.mapped_path_bytes = 0

    def take_cache_paths(self) -> list[str]:
        """Return the cached and temporary files that were written since the last call."""
        size = min(self._page.cache_path_bytes, _Page.cache_paths.size)
        if not size:
            return []
        packed = self._memory[_Page.cache_paths.offset : _Page.cache_paths.offset + size]
        ctypes.memset(self._page.cache_paths, 0, size)
        ctypes.memset(self._page.cache_hashes, 0, _Page.cache_hashes.size)
        self._page.cache_path_bytes = 0
        return [os.fsdecode(path) for path in packed.split(b"\0") if path]

    def take_file_report(self) -> FileReport:
        """Return what has happened to guarded paths since the last call."""
        page = self._page
        if not (page.new_path_bytes or page.refused_path):
            return FileReport()
        new_paths = _paths(page.new_paths)
        report = FileReport(new_paths, page.refused_path.decode(errors="replace"), bool(page.is_mapping_refused))
        self._memory[_FILE_GUARD] = bytes(_FILE_GUARD.stop - _FILE_GUARD.start)
        return report

    # ── what a request has done ──

    @property
    def may_have_loop(self) -> bool:
        """Whether a process that has worked for the last request is not known to be synchronous."""
        return bool(self._page.may_have_loop)

    def take_tick_count(self) -> int:
        """Return by how many microseconds the last request has advanced the clock, once; see agreed/ticks.c."""
        count, self._page.tick_count = self._page.tick_count, 0
        return int(count)

    def asked_threads(self) -> list[int]:
        """Return threads of the SQL databases that have got a message of the last request. Some may be missing."""
        return list(filter(None, self._page.asked_threads))

    def threads_of_other_lanes(self) -> list[int]:
        """Return threads of the SQL databases that serve a connection of another lane. Some may be missing."""
        entries = (self._first or self)._page.database_threads[:]
        return [entry >> 8 for entry in entries if entry and entry & 0xFF != self._page.lane]  # (thread << 8) | lane

    @property
    def is_open(self) -> bool:
        """Whether a request is running."""
        return bool(self._page.generation)

    def switch(self, timestamp_us: int, seed: bytes) -> None:
        """Continue the open request with another seed, and with another time unless that is earlier.

        The streams start again, so what the service has drawn so far, for example for TLS, does not shift later draws.
        """
        ctypes.memset(self._page.draws, 0, _Page.draws.size)
        self._page.start_time_us = max(timestamp_us, self._page.start_time_us)
        self._publish(max(timestamp_us, self._page.time_us), seed)

    def _publish(self, timestamp_us: int, seed: bytes) -> bytes:
        """Write the time and the key of the random stream to the page. Return further bytes derived from the seed."""
        derived = hashlib.sha512(b"spare shim\0" + seed).digest()
        self._memory[_Page.key.offset : _Page.key.offset + 32] = derived[:32]
        self._page.time_us = timestamp_us
        return derived[32:]

    def set_terminators(self, addresses: Sequence[tuple[str, int]]) -> None:
        """Name the TCP addresses at which the adapter takes mail and calls. A lane cannot connect to them."""
        packed = b"".join(port.to_bytes(2, "big") + socket.inet_aton(host) for host, port in addresses)
        ctypes.memmove(self._page.terminators, packed, min(len(packed), _Page.terminators.size))

    def set_database_ports(self, ports: Sequence[int]) -> None:
        """Name the TCP ports of the SQL databases, so that connections to them show their lane and their writer."""
        self._page.database_ports[: len(ports)] = ports

    def note_unknown_host(self, host: str) -> None:
        """Do what the shim does for a name that does not resolve. The shim may then add the port."""
        if self.is_open:
            self._page.unknown_host = host.encode()[: _Page.unknown_host.size - 2] + b":"

    def take_unknown_host(self) -> str:
        """Return the last `HOST:PORT` that a request could not resolve since the last call. The port may be empty."""
        found: bytes = self._page.unknown_host
        if found:
            self._page.unknown_host = b""
        return found.decode(errors="replace")

    def acceptors(self) -> list[int]:
        """Return the ids of the processes that have accepted a connection during the last request."""
        return _listed(self._page.acceptors, self._page.acceptor_count)

    def await_worker(self) -> bool:
        """Wait briefly until the one worker behind a web server is ready to accept again. Return whether it is."""
        page, deadline_s = self._page, time.monotonic() + _WORKER_WAIT_S
        while page.acceptor_count == 2:
            if page.idle_acceptor == page.acceptors[1]:
                return True
            if time.monotonic() >= deadline_s:  # Not earlier: on a busy machine, one yield takes all the time.
                break
            os.sched_yield()
        return False

    @property
    def database_messages(self) -> int:
        """A number that changes with each message between a database and the service."""
        return int(self._page.database_messages + self._page.redis_messages)

    def members(self) -> list[int]:
        """Return the ids of the processes that have worked for the last request, and were there before it."""
        return _listed(self._page.members, self._page.member_count)

    def workers(self) -> list[int]:
        """Return those of the `acceptors` that are known to be synchronous."""
        return _listed(self._page.workers, self._page.worker_count)

    @property
    def touched_path(self) -> Path:
        """See `WriteLog`."""
        return self._path

    @property
    def write_count(self) -> int:
        """See `WriteLog`."""
        return int(self._page.write_count)

    @property
    def mapping_count(self) -> int:
        """See `WriteLog`."""
        return int(self._page.mapping_count)

    def command_count(self) -> int:
        """See `PostgreSqlStore.command_count`."""
        return int(self._page.command_count)

    def logged_writes(self, first: int) -> list[tuple[tuple[int, int], tuple[int, int]]]:
        """See `WriteLog`."""
        writes = []
        for number in range(first, min(self._page.write_count, first + LOGGED_WRITES_MAX)):
            offset = _Page.writes.offset + number % LOGGED_WRITES_MAX * _LOGGED_WRITE.size
            device, inode, start, end, check = _LOGGED_WRITE.unpack_from(self._memory, offset)
            expected = (
                ((number * _CHECK_FACTOR + device) * _CHECK_FACTOR + inode) * _CHECK_FACTOR + start
            ) * _CHECK_FACTOR
            if check == (expected + end) % (1 << 64):
                writes.append(((device, inode), (start, end)))
        return writes

    def sleeps(self) -> dict[int, float]:
        """Return threads that have begun a timed wait in the request, each with the `time.monotonic` of its end."""
        return {sleep.thread: sleep.due_ns / 1e9 for sleep in self._page.sleeps if sleep.thread}

    def alarms(self) -> dict[int, float]:
        """Return processes with the `time.monotonic` of their last alarm or POSIX timer, which may be past."""
        listed = self._page.alarms if any(self._memory[_ALARMS]) else ()
        entries = sorted((alarm.due_ns / 1e9, alarm.thread & 0xFFFFFFFF) for alarm in listed if alarm.thread)
        return {process_id: due_s for due_s, process_id in entries}

    def take_stray_writer(self) -> str | None:
        """Return the process that has written to a store without a request since the last call, if there is one."""
        process_id = self._page.stray_pid
        if not process_id:
            return None
        self._page.stray_pid = 0
        return f"{self._page.stray_program.decode(errors='replace')} (pid {process_id})"

    @property
    def access(self) -> int:
        """What the lane may do with the stores."""
        return int(self._page.access)

    def set_access(self, access: int) -> None:
        """Set what the lane may do with the stores, during and between requests."""
        self._page.access = access

    def refuse(self) -> None:
        """Make `take_refusal` true, for an operation that the adapter itself has refused."""
        self._page.was_refused = 1

    @property
    def was_refused(self) -> bool:
        """What `take_refusal` would return."""
        return bool(self._page.was_refused)

    def take_refusal(self) -> bool:
        """Return whether an operation was refused since the last call."""
        was_refused, self._page.was_refused = bool(self._page.was_refused), 0
        return was_refused

    def close(self) -> None:
        """Release the page."""
        self._page = _Page()  # The mapping cannot be closed while a structure refers to it.
        self._memory.close()


class LanePage:
    """The page of a lane as the relay of Redis and the package `sql` use it."""

    def __init__(self, run_directory: Path, lane: int) -> None:
        """Map the page, which a `Shim` has created."""
        with open(os.open(_page_path(run_directory, lane), os.O_RDWR | os.O_NOFOLLOW), "r+b") as file:
            self._page = _Page.from_buffer(mmap.mmap(file.fileno(), _PAGE_BYTES))
        self.sql: SqlFields = self._page.sql

    @property
    def access(self) -> int:
        """What the lane may do with the stores."""
        return int(self._page.access)

    @property
    def time_us(self) -> int:
        """The time of the latest request, since a command may arrive after its end; without one, the real time."""
        return self._page.time_us or time.time_ns() // 1000

    @property
    def daemon(self) -> int:
        """The number of the daemon that is running, or 0."""
        return self._page.daemon if self._page.generation else 0

    @property
    def holds_pops(self) -> bool:
        """Whether that daemon is to take no further job."""
        return bool(self._page.holds_pops)

    @property
    def keeps_server(self) -> bool:
        """See `Shim.keep_server`."""
        return bool(self._page.keeps_server)

    def draw(self) -> bytes:
        """Return the next random bytes of the latest request."""
        self._page.redis_draws += 1
        return hashlib.sha256(bytes(self._page.key) + b"%d" % self._page.redis_draws).digest()

    def note_message(self) -> None:
        """Change `Shim.database_messages`."""
        self._page.redis_messages += 1

    def note_refusal(self) -> None:
        """Make `Shim.take_refusal` true."""
        self._page.was_refused = 1


def _page_path(run_directory: Path, lane: int) -> Path:
    return run_directory / (f"shim-page-{lane}" if lane else "shim-page")


def _paths(packed: "ctypes.Array[c_uint8]") -> list[str]:
    return [os.fsdecode(path) for path in bytes(packed).split(b"\0") if path]


def _listed(process_ids: Sequence[int], count: int) -> list[int]:
    return [process_id for process_id in process_ids[:count] if process_id > 0]
