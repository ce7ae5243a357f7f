"""A service without any replication, behind the same client protocols: what SPARE is compared with.

One process, one event loop, one request at a time.  Run as a module, it is the key-value
store behind the framed protocol, executed in the event loop itself; `… rubis DIRECTORY` is the auction site behind
HTTP, with its tiers as child processes; both print the port that they listen on.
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
from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.service_adapter import RequestContext, ServiceAdapter
from replica_manager.client.failover_client import monotonic_ms
from replica_manager.intake.framed_listener import FramedListener
from replica_manager.intake.http_listener import HttpListener
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, ReplySink, Submission
from replica_manager.system.event_loop import run

REQUEST_BYTES_MAX = 1024 * 1024
CONNECTIONS_MAX = 8192


class BareService:
    """An `IntakePort` that executes by itself."""

    def __init__(self, adapter: ServiceAdapter, clock_start_us: int = 0) -> None:
        """Serve with `adapter`; its clock shows `clock_start_us` now, or the present."""
        self._adapter = adapter
        self._sequence = 0
        self._clock_offset_us = clock_start_us - now_us() if clock_start_us else 0

    def open_client(self, sink: ReplySink, token: int) -> None:
        """Issue an id."""
        sink.client_opened(token, ClientId(os.urandom(24)))

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        """Execute and answer."""
        self.answer(sink, submission, self.execute(submission.payload))

    def execute(self, payload: bytes) -> bytes:
        """Execute the next request."""
        self._sequence += 1
        context = RequestContext(self._sequence, now_us() + self._clock_offset_us, bytes(32))
        return self._adapter.execute(payload, context).reply

    def answer(self, sink: ReplySink, submission: Submission, reply: bytes) -> None:
        """Give a reply to whoever asked."""
        sink.replied(submission.client, submission.number, Outcome.ANSWERED, reply)

    def forget(self, sink: ReplySink) -> None:
        """Nothing is kept per connection."""


class BareSite(BareService):
    """Executes in a thread, in order, so that requests arrive and replies leave meanwhile, as with any web server."""

    def __init__(self, adapter: ServiceAdapter, clock_start_us: int) -> None:
        """See `BareService`."""
        super().__init__(adapter, clock_start_us)
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="execution")

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        """Execute when it is its turn, and answer."""
        future = asyncio.get_running_loop().run_in_executor(self._thread, self.execute, submission.payload)
        future.add_done_callback(lambda done: self.answer(sink, submission, done.result()))


def _complain(reason: str) -> None:
    sys.stderr.write(f"{reason}\n")


async def serve(protocol: Callable[[], asyncio.Protocol], options: argparse.Namespace) -> None:
    """Serve until SIGTERM, Ctrl-C, or the end of whoever started it; prints the port that it listens on."""
    ending = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, ending.set)
    if options.until_stdin_closes:
        loop.add_reader(sys.stdin.fileno(), ending.set)
    server = await loop.create_server(protocol, options.host, options.port)
    sys.stdout.write(f"{server.sockets[0].getsockname()[1]}\n")
    sys.stdout.flush()
    await ending.wait()
    server.close()


def _serve_store(options: argparse.Namespace) -> None:
    service = BareService(KeyValueAdapter())
    listener = FramedListener(service, REQUEST_BYTES_MAX, CONNECTIONS_MAX, _complain, monotonic_ms)
    run(serve(listener.connection, options))


def _serve_site(options: argparse.Namespace) -> None:
    from benchmarks.harness.native_rubis import START_TIME_US
    from rubis_adapter.guest import ReplicaOfRubis
    from rubis_adapter.tiers.service_processes import DatabaseKind, ServiceConfiguration

    data, working = options.directory / "data", options.directory / "run"
    files = ServiceConfiguration(DatabaseKind.MARIADB, data, working, options.cache_mib, is_bound=True)
    replica = ReplicaOfRubis(files)
    try:
        replica.start()
        site = BareSite(replica.adapter, START_TIME_US)
        listener = HttpListener(site, REQUEST_BYTES_MAX, CONNECTIONS_MAX, _complain, monotonic_ms)
        run(serve(listener.connection, options))
    finally:
        replica.stop()


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("service", nargs="?", choices=("key-value", "rubis"), default="key-value")
    parser.add_argument("directory", nargs="?", type=Path, help="of the auction site; its database is in `data`")
    parser.add_argument("--cache-mib", type=int, default=32, help="page cache of its database")
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument("--until-stdin-closes", action="store_true", help="end with the process that holds the pipe")
    options = parser.parse_args()
    if options.service == "key-value":
        _serve_store(options)
    elif options.directory is None:
        parser.error("rubis needs a DIRECTORY")
    else:
        _serve_site(options)


if __name__ == "__main__":
    main()
