"""The unreplicated baseline: a service behind the same client protocols as a cell.

It is one process with one event loop, and executes one request at a time. Run as a module, it serves the key-value
store over the framed protocol and executes requests in the event loop. With `rubis DIRECTORY`, it serves RUBiS over
HTTP, with the tiers as child processes. Both print the port that they listen on.
"""

import argparse
import asyncio
import os
import signal
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.harness.environment import now_us
from benchmarks.harness.report import log_line, print_line
from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.service_adapter import ConcurrentReader, RequestContext, ServiceAdapter
from replica_manager.client.failover_client import monotonic_ms
from replica_manager.intake.framed_listener import FramedListener
from replica_manager.intake.http_listener import HttpListener
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, ReplySink, Submission
from replica_manager.system.event_loop import run
lazy from benchmarks.harness.native_rubis import START_TIME_US
lazy from rubis_adapter.guest import ReplicaOfRubis
lazy from rubis_adapter.tiers.service_processes import DatabaseKind, ServiceConfiguration

REQUEST_BYTES_MAX = 1024 * 1024
CONNECTIONS_MAX = 8192


class BareService:
    """An `IntakePort` that executes requests directly."""

    def __init__(self, adapter: ServiceAdapter, clock_start_us: int = 0) -> None:
        """Serve with `adapter`. Its clock starts at `clock_start_us`; 0 selects the real time."""
        self._adapter = adapter
        self._sequence = 0
        self._clock_offset_us = clock_start_us - now_us() if clock_start_us else 0

    def open_client(self, sink: ReplySink, token: int) -> None:
        """Issue a client id."""
        sink.client_opened(token, ClientId(os.urandom(24)))

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        """Execute a request and send its reply."""
        self.answer(sink, submission, self.execute(submission.payload))

    def execute(self, payload: bytes) -> bytes:
        """Execute the next request."""
        self._sequence += 1
        return self._reply(payload, RequestContext(self._sequence, now_us() + self._clock_offset_us, bytes(32)))

    def _reply(self, payload: bytes, context: RequestContext) -> bytes:
        return self._adapter.execute(payload, context).reply

    def answer(self, sink: ReplySink, submission: Submission, reply: bytes) -> None:
        """Send a reply to the client that submitted the request."""
        sink.replied(submission.client, submission.number, Outcome.ANSWERED, reply)

    def forget(self, sink: ReplySink) -> None:
        """Do nothing: this service keeps no state per connection."""


class BareSite(BareService):
    """Executes requests in order in one thread, so that network I/O continues meanwhile, as in any web server.

    Like a replica with one lane, it uses the adapter's path for reads, so a gain there is not credited to the cell.
    """

    def __init__(self, adapter: ServiceAdapter, clock_start_us: int) -> None:
        super().__init__(adapter, clock_start_us)
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="execution")
        self._reader = adapter if isinstance(adapter, ConcurrentReader) else None
        self._prefixes = tuple(self._reader.read_prefixes) if self._reader else ()
        self._is_reading = False

    def _reply(self, payload: bytes, context: RequestContext) -> bytes:
        if self._reader is not None and payload.startswith(self._prefixes):
            if not self._is_reading:
                self._reader.begin_reads()
                self._is_reading = True
            if (reply := self._reader.read(0, payload, context)) is not None:
                return reply
        if self._reader is not None and self._is_reading:
            self._reader.end_reads(context.sequence - 1)
            self._is_reading = False
        return super()._reply(payload, context)

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        """Queue a request, and send its reply when it has been executed."""
        future = asyncio.get_running_loop().run_in_executor(self._thread, self.execute, submission.payload)
        future.add_done_callback(lambda done: self.answer(sink, submission, done.result()))


async def serve(protocol: Callable[[], asyncio.Protocol], options: argparse.Namespace) -> None:
    """Print the listening port, and serve until SIGTERM, Ctrl-C or, if requested, the end of standard input."""
    ending = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, ending.set)
    if options.until_stdin_closes:
        loop.add_reader(sys.stdin.fileno(), ending.set)
    server = await loop.create_server(protocol, options.host, options.port)
    print_line(str(server.sockets[0].getsockname()[1]))
    await ending.wait()
    server.close()


def _serve_store(options: argparse.Namespace) -> None:
    service = BareService(KeyValueAdapter())
    listener = FramedListener(service, REQUEST_BYTES_MAX, CONNECTIONS_MAX, log_line, monotonic_ms)
    run(serve(listener.connection, options))


def _serve_site(options: argparse.Namespace) -> None:
    data, working = options.directory / "data", options.directory / "run"
    files = ServiceConfiguration(DatabaseKind.MARIADB, data, working, options.cache_mib, is_bound=True)
    replica = ReplicaOfRubis(files)
    try:
        replica.start()
        site = BareSite(replica.adapter, START_TIME_US)
        listener = HttpListener(site, REQUEST_BYTES_MAX, CONNECTIONS_MAX, log_line, monotonic_ms)
        run(serve(listener.connection, options))
    finally:
        replica.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("service", nargs="?", choices=("key-value", "rubis"), default="key-value")
    parser.add_argument("directory", nargs="?", type=Path, help="the directory of RUBiS, with its database in `data`")
    parser.add_argument("--cache-mib", type=int, default=32, help="page cache of the database")
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument("--until-stdin-closes", action="store_true", help="exit when standard input is closed")
    options = parser.parse_args()
    if options.service == "key-value":
        _serve_store(options)
    elif options.directory is None:
        parser.error("rubis needs a DIRECTORY")
    else:
        _serve_site(options)


if __name__ == "__main__":
    main()
