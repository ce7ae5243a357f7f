"""Compares what a request costs inside several RUBiS domains, by kind of process.

`python -m benchmarks.domain_costs omit update [update@CHECKOUT …]` starts one domain per argument, each with a web
server, an application server, MariaDB and the wrapper. `omit` produces no updates, like the baseline `crash`.
`@CHECKOUT` runs the domain from another checkout; use it to measure the effect of a change.

The domains take turns executing the same blocks of requests from the bidding mix. Their replies must be equal, which
ensures that they do the same work. The kernel counts the CPU time. MariaDB counts the statements, which do not depend
on the machine.
"""

import argparse
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any

import pymysql

from benchmarks.harness.environment import checkout_of, environment, labelled_checkout
from benchmarks.harness.load.rubis import MixUsers
from benchmarks.harness.native_rubis import DATA_SET, START_TIME_US, NativeRubis, native_rubis
from benchmarks.harness.report import json_text
from benchmarks.harness.statistics import median_interval
from benchmarks.harness.usage import Sums, added, cpu_by_kind, difference, look_at_processes
from exec_wrapper.links import Channel, open_link
from exec_wrapper.protocol.framing import decode_from_wrapper, encode_execute, encode_frame
from exec_wrapper.protocol.wire import FRAME_BYTES_MAX, Executed, FromWrapper, Hello, OmitUpdates, WrapperHello
from replica_manager.deploy.machine.cell import wait_until
from rubis_adapter.tiers.service_processes import DatabaseKind

BLOCK = 25
"""The number of requests that a domain executes in one turn."""
WARM_UP = 200
SECONDS_BETWEEN_REQUESTS = 1
PART_BYTES_MAX = 1024 * 1024
BOOT_TIMEOUT_S = 300.0


@dataclass
class _Counts:
    """What one domain used in one round."""

    cpu_s: Sums = field(default_factory=dict)
    statements: Sums = field(default_factory=dict)
    update_bytes: int = 0
    updates: int = 0


class MeasuredDomain:
    """One domain, driven directly over the wrapper protocol."""

    def __init__(self, label: str, place: Path, process: subprocess.Popen[bytes], channel: Channel) -> None:
        """Exchange `Hello` frames with the wrapper; see `running_domain`."""
        self.label = label
        self._place = place
        self._process = process
        self._channel = channel
        self._decoder = decode_from_wrapper()
        self._waiting: list[FromWrapper] = []
        channel.write(encode_frame(Hello(os.urandom(16), FRAME_BYTES_MAX, PART_BYTES_MAX)))
        hello = self._next()
        assert isinstance(hello, WrapperHello)
        self._previous = hello.cursor - 1
        if label.startswith("omit"):
            channel.write(encode_frame(OmitUpdates()))

    def execute(self, payload: bytes) -> Executed:
        """Execute the next request and return the wrapper's answer."""
        sequence = self._previous + 1
        seed = sha256(sequence.to_bytes(8)).digest()
        timestamp_us = START_TIME_US + sequence * SECONDS_BETWEEN_REQUESTS * 1_000_000
        self._channel.write(encode_execute(self._previous, sequence, timestamp_us, seed, payload))
        answer = self._next()
        assert isinstance(answer, Executed), answer
        self._previous = sequence
        return answer

    def cpu_s(self) -> Sums:
        """Return CPU time so far by kind of process."""
        return cpu_by_kind(self._process.pid, look_at_processes())

    def statements(self) -> Sums:
        """Return the number of statements that the database has received, by kind."""
        socket = str(self._place / "run" / "database" / "mariadb.sock")
        with pymysql.connect(unix_socket=socket, user="root") as connection, connection.cursor() as cursor:
            cursor.execute("SHOW GLOBAL STATUS WHERE Variable_name LIKE 'Com\\_%' OR Variable_name = 'Bytes_sent'")
            return {str(name).removeprefix("Com_"): int(value) for name, value in cursor if int(value)}

    def _next(self) -> FromWrapper:
        while not self._waiting:
            data = self._channel.read()
            assert data, f"the domain {self.label} has exited"
            self._waiting += self._decoder.feed(data)
        return self._waiting.pop(0)


@contextmanager
def running_domain(label: str, rubis: NativeRubis, number: int) -> Iterator[MeasuredDomain]:
    """Run the domain that `label` specifies: `KIND` or `KIND@CHECKOUT`."""
    checkout = checkout_of(label)
    socket = rubis.directory / f"d{number}.sock"
    command = [*rubis.command()[:-3], f"d{number}", str(socket)]  # omit the size: older checkouts do not accept it
    with (rubis.directory / f"d{number}.log").open("wb") as log:
        process = subprocess.Popen(
            command, env={**os.environ, "PYTHONPATH": str(checkout)}, stderr=log, start_new_session=True
        )
    try:
        wait_until(socket.exists, f"{label} has booted", BOOT_TIMEOUT_S)
        channel = open_link(f"unix-connect:{socket}").open_channel()
        yield MeasuredDomain(label, rubis.place_of(f"d{number}"), process, channel)
    finally:
        process.terminate()
        process.wait()


def measure(domains: Sequence[MeasuredDomain], rounds: int, requests: int, seed: int) -> list[dict[str, _Counts]]:
    """Execute the same requests in all domains; return what each used, by round.

    Each request is derived from the previous reply. In each block, one domain therefore goes first and idles while the
    requests are generated; the others then execute them without pauses. The domains take turns going first.
    """
    users, found = MixUsers(DATA_SET, seed), []
    for number in range(-1, rounds):
        counts = {domain.label: _Counts() for domain in domains}
        before = {domain.label: (domain.cpu_s(), domain.statements()) for domain in domains}
        for block in range((WARM_UP if number < 0 else requests) // BLOCK):
            leader = domains[block % len(domains)]
            payloads, expected = users.serve(BLOCK, leader.execute)
            for domain in domains:
                answers = expected if domain is leader else [domain.execute(payload) for payload in payloads]
                assert [a.reply for a in answers] == [a.reply for a in expected], (
                    f"the replies of {domain.label} differ"
                )
                counts[domain.label].update_bytes += sum(len(answer.update) for answer in answers)
                counts[domain.label].updates += sum(bool(answer.update) for answer in answers)
        for domain in domains:
            cpu_s, statements = before[domain.label]
            counts[domain.label].cpu_s = difference(domain.cpu_s(), cpu_s)
            counts[domain.label].statements = difference(domain.statements(), statements)
        if number >= 0:
            found.append(counts)
    return found


def report(rounds: Sequence[Mapping[str, _Counts]], requests: int) -> dict[str, Any]:
    """Return, by domain, the CPU time in ms and the statements per request, and the CPU ratio to the first domain."""
    document: dict[str, Any] = {}
    first = next(iter(rounds[0]))
    requests = requests // BLOCK * BLOCK
    for label in rounds[0]:
        per_request = 1 / (requests * len(rounds))
        cpu_s = added(row[label].cpu_s for row in rounds)
        statements = Counter(added(row[label].statements for row in rounds))
        ratios = [_cpu(row[label]) / _cpu(row[first]) for row in rounds]
        document[label] = {
            "cpu_ms": {kind: round(1000 * cpu_s[kind] * per_request, 3) for kind in sorted(cpu_s)},
            "cpu_ms_all": round(1000 * sum(_cpu(row[label]) for row in rounds) * per_request, 3),
            f"ratio_to_{first}": [round(figure, 4) for figure in median_interval(ratios)],
            "statements": {name: round(count * per_request, 3) for name, count in statements.most_common(12)},
            "update_bytes": round(sum(row[label].update_bytes for row in rounds) * per_request, 2),
            "updates": round(sum(row[label].updates for row in rounds) * per_request, 4),
        }
    return document


def _cpu(counts: _Counts) -> float:
    return sum(counts.cpu_s.values())


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.domain_costs", description=__doc__)
    parser.add_argument(
        "domains", nargs="+", type=labelled_checkout, help="update or omit, optionally followed by @CHECKOUT"
    )
    parser.add_argument("--requests", type=int, default=500, help="requests per round")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    begin = environment()
    with native_rubis(DatabaseKind.MARIADB) as rubis, ExitStack() as stack:
        domains = [
            stack.enter_context(running_domain(label, rubis, number)) for number, label in enumerate(options.domains)
        ]
        rounds = measure(domains, options.rounds, options.requests, options.seed)
    sys.stdout.write(json_text({**begin, "domains": report(rounds, options.requests)}))


if __name__ == "__main__":
    main()
