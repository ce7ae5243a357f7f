"""The RUBiS load: emulated users who connect through the failover proxy. Every write carries a token."""

import asyncio
import math
import signal
import subprocess
import time
import urllib.error
import urllib.request
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

from benchmarks.chaos.auction_tokens import DATA_SET, Marker
from benchmarks.chaos.load import Load
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.load.thread import LoadThread, Phases
from images.fault_orders import FaultOrder, http_form, http_read
from replica_manager.deploy.machine.cell import spare_command
from replica_manager.deploy.machine.loopback_ports import free_port
from rubis_adapter.client_emulator.emulated_client import EmulatedClient
from rubis_adapter.client_emulator.emulation import require_descriptors
from rubis_adapter.client_emulator.http_client import Done, HttpClient
from rubis_adapter.client_emulator.replies import FailedRequest, found_nothing
from rubis_adapter.client_emulator.requests import SERVLETS, HttpRequest
from rubis_adapter.client_emulator.statistics import SessionStatistics
from rubis_adapter.client_emulator.transitions import load_mix
from rubis_adapter.client_emulator.visitor import Visitor
from rubis_adapter.reply_reader import Reply

PROXY_START_S = 30.0
DEADLINE_S = 60.0
"""The proxy fails a request after this time. Clients wait `CLIENT_MARGIN_S` longer."""
CLIENT_MARGIN_S = 10.0
QUIET_TIMEOUT_S = DEADLINE_S + 2 * CLIENT_MARGIN_S
POLL_S = 0.05
COMMENT_PAGE = f"{SERVLETS}StoreComment"
COMMENT = {"itemId": 1000, "to": 1, "from": 2, "rating": 5}


@dataclass(frozen=True, slots=True)
class AuctionSettings:
    """The settings of an `AuctionLoad`."""

    config: Path
    """The cell's configuration file."""
    clients: int
    think_time_scale: float
    seed: int
    log: Path
    """Receives the proxy's output."""


def own_write() -> HttpRequest:
    """Return a write without a token, for the runner to send. Pure."""
    # The site refuses an empty comment.
    return HttpRequest(COMMENT_PAGE, urlencode({**COMMENT, "comment": "of the runner"}).encode("ascii"))


class FailoverProxyProcess:
    """A `spare proxy` process for the emulated users."""

    def __init__(self, config: Path, log: Path) -> None:
        self._config = config
        self._log = log
        self.port = free_port()
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the proxy and wait until it listens.

        Raises:
            LoadFailed: the proxy exited, or did not listen in time.
        """
        command = spare_command("proxy", "-c", str(self._config))
        command += ["--listen", f"127.0.0.1:{self.port}", "--deadline-s", str(DEADLINE_S)]
        with self._log.open("wb") as log:
            # A separate session keeps Ctrl-C from reaching the proxy, which must outlive its clients.
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        deadline_s = time.monotonic() + PROXY_START_S
        while "listening" not in self._log.read_text(errors="replace"):
            if self._process.poll() is not None or time.monotonic() > deadline_s:
                self.stop(0.0)
                raise LoadFailed(f"the proxy did not start listening; see {self._log}")
            time.sleep(POLL_S)

    def stop(self, timeout_s: float) -> None:
        """Stop the proxy, and kill it after `timeout_s`. Idempotent."""
        if self._process is not None and self._process.poll() is None:
            self._process.send_signal(signal.SIGTERM)
            try:
                self._process.wait(timeout_s)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()


class AuctionLoad(Load):
    """A `Load` of emulated RUBiS users."""

    def __init__(self, settings: AuctionSettings) -> None:
        """Prepare the load; `start` runs it."""
        require_descriptors(settings.clients)
        super().__init__(LoadThread(self._work), QUIET_TIMEOUT_S)
        self._settings = settings
        self.marker = Marker()
        self._proxy = FailoverProxyProcess(settings.config, settings.log)

    def start(self) -> None:
        self._proxy.start()
        self.tally.began_s = time.monotonic()
        super().start()

    def stop(self, timeout_s: float) -> None:
        super().stop(timeout_s)
        self._proxy.stop(timeout_s)

    def inject_fault(self, order: FaultOrder, *, is_for_passive: bool) -> None:
        self._post(http_form(COMMENT_PAGE, COMMENT, "comment", order) if is_for_passive else http_read(order))

    def write_once(self) -> None:
        self._post(own_write().encode("spare"))

    def _post(self, message: bytes) -> None:
        head, _, body = message.partition(b"\r\n\r\n")
        url = f"http://127.0.0.1:{self._proxy.port}{head.split(b' ')[1].decode()}"
        try:
            urllib.request.urlopen(url, body or None, timeout=QUIET_TIMEOUT_S).close()
        except urllib.error.HTTPError as error:
            # A read that carries a fault command asks for a page that does not exist.
            if error.code != 404:
                raise LoadFailed(f"a request from the chaos runner failed with HTTP status {error.code}") from error

    async def _work(self, phases: Phases) -> None:
        loop = asyncio.get_running_loop()
        table, settings = load_mix("bidding"), self._settings
        statistics = SessionStatistics(0.0, 0.0)
        clients = [
            EmulatedClient(
                loop,
                _Accountant(self, HttpClient(loop, [("127.0.0.1", self._proxy.port)], 0, DEADLINE_S + CLIENT_MARGIN_S)),
                Visitor(table, DATA_SET.users, settings.seed, number),
                statistics,
                think_time_scale=settings.think_time_scale,
                loads_images=False,
            )
            for number in range(settings.clients)
        ]
        now_s = loop.time()
        for number, client in enumerate(clients):
            # Spread the starts over two seconds. A burst of connections is not what this run tests.
            client.start(now_s + 2.0 * number / len(clients), math.inf)
        await phases.stopping.wait()
        for client in clients:
            client.finish()
        while any(client.is_running for client in clients):
            await asyncio.sleep(POLL_S)
        phases.is_quiet.set()


class _Accountant:
    """A `Requester` that wraps a user's connection, adds tokens to writes, and records their outcomes."""

    def __init__(self, load: AuctionLoad, client: HttpClient) -> None:
        self._load = load
        self._client = client

    def request(self, request: HttpRequest, done: Done) -> None:
        """Send a request, with a token if it is a write."""
        load = self._load
        marked, token = load.marker.mark(request)
        if token:
            load.ledger.sent(token)

        def on_done(result: Reply | FailedRequest) -> None:
            self._account(token, result)
            done(result)

        self._client.request(marked, on_done)

    def _account(self, token: str, result: Reply | FailedRequest) -> None:
        tally, ledger, now_s = self._load.tally, self._load.ledger, time.monotonic()
        if isinstance(result, FailedRequest) or not 200 <= result.status < 400:
            reason = result.failure.value if isinstance(result, FailedRequest) else f"status {result.status}"
            tally.failed(reason, now_s)
            if token and not isinstance(result, FailedRequest) and result.status == 503:
                ledger.refused(token)
            return
        tally.replied(now_s)
        if token and found_nothing(result):
            ledger.refused(token)  # the page reports that another user was faster
        elif token:
            ledger.acknowledged(token)

    def close(self) -> None:
        """Close the connection and abandon its requests."""
        self._client.close()
