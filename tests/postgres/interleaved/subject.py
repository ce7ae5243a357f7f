"""What a history runs against."""

import json
import random
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from exec_wrapper.adapters.sql.limits import Limits as ReplicaLimits
from replica_manager.proxy.postgresql.limits import Limits
from tests.postgres.interleaved.proxy import set_limits
from tests.postgres.plain import Environment
from tests.postgres.replicas import CONCURRENT_WRITERS, Replicas
from tests.simulation.sql.limits import PROXY, draw_limits, draw_replica_limits
from tests.waiting import until


class Subject(NamedTuple):
    """The cell under test."""

    environment: Environment
    idle_s: float
    """The `--postgres-idle-s` of its proxy."""
    replace_replica: Callable[[float], object]
    """It gets a random number below 1."""
    patient: Environment
    """A second proxy, at which no transaction gives way. A needless wait there never ends, so no clock must judge."""
    concurrent_writers: bool
    is_cell: bool = True
    """Otherwise it is another PostgreSQL, which tests the checker."""
    topics: Sequence[str] = ()
    """Those of each crowd, instead of random ones."""
    disturbed: Callable[[random.Random, list[str]], AbstractContextManager] = lambda *_: nullcontext({"proxy": {}})
    """Draws and sets the limits for a crowd with these topics, and gives them."""
    use_limits: Callable[..., None] = lambda **_: None
    """Sets these limits of the replicas, and resets the others."""


def subject_of(replicas: Replicas, idle_s: float = 0.2, concurrent_writers: bool = CONCURRENT_WRITERS) -> Subject:
    def replace(chance: float) -> None:
        replicas.do(replicas.restart if chance < 0.02 else replicas.reload if chance < 0.1 else replicas.rotate)
        replicas.distrusts_next_read = chance > 0.7

    def front(seconds: float, limits: Limits) -> Environment:
        return replicas.environment | {"PGPORT": str(replicas.add_front(seconds, concurrent_writers, limits=limits))}

    @contextmanager
    def disturbed(chance: random.Random, topics: list[str]) -> Iterator[dict]:
        of_proxy, of_replicas = draw_limits(chance, PROXY), draw_replica_limits(chance)
        count, ordered = len(replicas.differences), chance.choice(["none", "none", "slow", "slow", "all"])
        replicas.orders_reads, replicas.orders_slow_reads = ordered == "all", ordered == "slow"
        set_limits(limits, of_proxy)
        replicas.use_limits(ReplicaLimits(**of_replicas))
        try:
            yield {"proxy": of_proxy, "replicas": of_replicas, "ordered reads": ordered}
        finally:
            replicas.orders_reads = replicas.orders_slow_reads = False
        set_limits(limits, {})
        replicas.use_limits(ReplicaLimits())
        if "unordered cursors" in topics:  # Their results depend on the stored order. The states must still be equal.
            tracebacks = [one for one in replicas.differences[count:] if isinstance(one, str)]
            replicas.differences[count:] = tracebacks
        elif "cancellations" in topics:  # Replicas may differ on an ordered step that is canceled just as it ends (T7).
            replicas.differences[count:] = [
                one for one in replicas.differences[count:] if isinstance(one, str) or "user request" not in str(one)
            ]

    limits = Limits()
    subject = Subject(front(idle_s, limits), idle_s, replace, front(3600, Limits()), concurrent_writers)
    return subject._replace(disturbed=disturbed, use_limits=lambda **small: replicas.use_limits(ReplicaLimits(**small)))


@contextmanager
def cell_subject(
    site: Path, idle_s: float, replace: Callable[[float], object], concurrent_writers: bool
) -> Iterator[Subject]:
    """Start two proxies for a running cell. Its replicas keep the limits of their image."""
    with _proxy(site, idle_s) as (front, process), _proxy(site, 3600) as (patient, _):

        @contextmanager
        def disturbed(chance: random.Random, _topics: list[str]) -> Iterator[dict]:
            print(json.dumps(drawn := draw_limits(chance, PROXY)), file=process.stdin, flush=True)
            yield {"proxy": drawn}
            print("{}", file=process.stdin, flush=True)

        yield Subject(front, idle_s, replace, patient, concurrent_writers, disturbed=disturbed)


@contextmanager
def _proxy(site: Path, idle_s: float) -> Iterator[tuple[Environment, subprocess.Popen]]:
    with socket.create_server(("127.0.0.1", 0)) as unused:
        host, port = unused.getsockname()

    def is_listening() -> bool:
        assert process.poll() is None, "the proxy has exited"
        with socket.socket() as client:
            return not client.connect_ex((host, port))

    login = {"PGUSER": "app", "PGDATABASE": "app", "PGPASSWORD": (site / "secrets/password").read_text().strip()}
    command = [sys.executable, "-m", set_limits.__module__, "proxy", f"--config={site / 'spare.toml'}"]
    command += [f"--postgres-listen={host}:{port}", f"--postgres-idle-s={idle_s}", "--state-dir"]
    with (
        TemporaryDirectory() as state,
        subprocess.Popen([*command, state], stdin=subprocess.PIPE, text=True) as process,
    ):
        try:
            until(is_listening, "the proxy listens")
            yield login | {"PGHOST": host, "PGPORT": str(port)}, process
        finally:
            process.kill()


def plain_subject(environment: Environment) -> Subject:
    return Subject(environment, 0.1, lambda _: None, environment, concurrent_writers=True, is_cell=False)
