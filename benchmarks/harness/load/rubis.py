"""The load generator for RUBiS: emulated users who browse, bid and sell according to the bidding mix.

Run as a module, the users pause for their think times, as in the thesis. The process prints `ready`, begins when it
reads a line, and prints the client emulator's report as JSON.

`MixLoad` runs in a thread of the benchmark, without think times, at a fixed rate or in a closed loop, and keeps the
time and latency of every reply. `MixUsers` produces a reproducible sequence of requests for one replica without a cell.
"""

import argparse
import asyncio
import json
import random
import sys
from collections.abc import Callable, Sequence
from typing import Self

from benchmarks.harness.load.pacing import Pace
from benchmarks.harness.load.process import announce_ready
from benchmarks.harness.load.results import LoadResult, Record
from benchmarks.harness.load.thread import LoadThread, Phases
from exec_wrapper.protocol.wire import Executed
from replica_manager.protocol.addresses import parse_address
from replica_manager.system import event_loop
from rubis_adapter.client_emulator.emulation import require_descriptors, run_emulation
from rubis_adapter.client_emulator.http_client import HttpClient
from rubis_adapter.client_emulator.replies import FailedRequest, judge
from rubis_adapter.client_emulator.requests import HttpRequest
from rubis_adapter.client_emulator.settings import DEFAULT_TIMEOUT_S, EmulatorSettings
from rubis_adapter.client_emulator.transitions import load_mix
from rubis_adapter.client_emulator.visitor import Visitor
from rubis_adapter.population.data_sets import data_set as data_set_of
from rubis_adapter.reply_reader import Reply

TIMEOUT_S = DEFAULT_TIMEOUT_S + 5.0
"""How long to wait for the last replies."""
PAUSE_AFTER_FAILURE_S = 0.2
"""Without this pause, users with no think time would flood a failed server with connection attempts."""
VISITORS = 20
"""The number of users in `MixUsers`."""


class MixLoad:
    """RUBiS users in a thread. Leaving the `with` block waits for their last replies."""

    def __init__(
        self,
        addresses: Sequence[tuple[str, int]],
        namespace: str,
        users: int,
        rate_rps: float,
        seed: int,
        data_set: str = "tiny",
    ) -> None:
        """Prepare; entering the `with` block starts the users.

        Args:
            namespace: the users' network namespace; empty for the current one.
            users: the number of users. Each has at most one request in flight.
            rate_rps: requests per second of all users together; 0 for a closed loop.
            seed: determines the users' actions. Each load on the same cell needs its own, because users register names.
            data_set: the name of the data set in the cell's databases.
        """
        require_descriptors(users)
        self._addresses = addresses
        self._users = users
        self._rate_rps = rate_rps
        self._seed = seed
        self._registered = data_set_of(data_set).users
        self._record = Record()
        self._thread = LoadThread(self._work, namespace)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # After an error or Ctrl-C, the outcome of the last requests does not matter.
        self._thread.stop(TIMEOUT_S if kind is None else 0.0)

    def require_running(self) -> None:
        """Raise `LoadFailed` if the users have stopped."""
        self._thread.require_running()

    def result(self) -> LoadResult:
        """Return the results so far. The number of unsent requests is known only at the end."""
        return LoadResult.of(list(self._record.replies), list(self._record.failed), self._record.unsent)

    async def _work(self, phases: Phases) -> None:
        pace = Pace(self._rate_rps)
        async with asyncio.TaskGroup() as group:
            group.create_task(pace.run())
            table, users = load_mix("bidding"), self._registered
            for number in range(self._users):
                group.create_task(self._shop(number, Visitor(table, users, self._seed, number), pace))
            await phases.stopping.wait()
            self._record.unsent = await pace.end()
        phases.is_quiet.set()

    async def _shop(self, number: int, visitor: Visitor, pace: Pace) -> None:
        client = HttpClient(asyncio.get_running_loop(), self._addresses, number, DEFAULT_TIMEOUT_S)
        while (due_s := await pace.next_due()) is not None:
            interaction, request = visitor.next_request()
            result = await _ask(client, request)
            failed = result if isinstance(result, FailedRequest) else judge(interaction, result)
            if failed is None and isinstance(result, Reply):
                self._record.reply(due_s)
                visitor.record_page(result)
            elif failed is not None:
                self._record.fail(f"{interaction.value}: {failed.failure.value}, {failed.detail}")
                visitor.record_failure()
                await asyncio.sleep(PAUSE_AFTER_FAILURE_S)
            visitor.advance()
        client.close()


async def _ask(client: HttpClient, request: HttpRequest) -> Reply | FailedRequest:
    done: asyncio.Future[Reply | FailedRequest] = asyncio.get_running_loop().create_future()
    client.request(request, done.set_result)
    return await done


class MixUsers:
    """Users who take turns in a pseudo-random order."""

    def __init__(self, size: str, seed: int) -> None:
        """Start all users at the home page of a site with the data set `size`."""
        table, users = load_mix("bidding"), data_set_of(size).users
        self._visitors = [Visitor(table, users, seed, number) for number in range(VISITORS)]
        self._random = random.Random(seed)

    def serve(self, count: int, execute: Callable[[bytes], Executed]) -> tuple[list[bytes], list[Executed]]:
        """Execute `count` requests, each derived from its user's previous reply; return the requests and answers."""
        payloads, answers = [], []
        for _ in range(count):
            visitor = self._random.choice(self._visitors)
            payloads.append(visitor.next_request()[1].encode("auctions.example"))
            answers.append(execute(payloads[-1]))
            head, _, body = answers[-1].reply.partition(b"\r\n\r\n")
            visitor.record_page(Reply(int(head.split(b" ", 2)[1]), body, closes=False))
            visitor.advance()
        return payloads, answers


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("addresses", nargs="+", help="HOST:PORT of each server")
    parser.add_argument("--clients", type=int, required=True)
    parser.add_argument("--think-time-scale", type=float, required=True)
    parser.add_argument("--up-ramp-s", type=float, required=True)
    parser.add_argument("--session-s", type=float, required=True)
    parser.add_argument("--data-set", required=True)
    parser.add_argument("--seed", type=int, required=True, help="must differ for each load on the same site")
    options = parser.parse_args()
    settings = EmulatorSettings(
        addresses=tuple(parse_address(address) for address in options.addresses),
        clients=options.clients,
        users=data_set_of(options.data_set).users,
        think_time_scale=options.think_time_scale,
        up_ramp_s=options.up_ramp_s,
        session_s=options.session_s,
        down_ramp_s=0.0,
        seed=options.seed,
    )
    if announce_ready(waits=True):
        json.dump(event_loop.run(run_emulation(settings, lambda _: None)).to_json(), sys.stdout)


if __name__ == "__main__":
    main()
