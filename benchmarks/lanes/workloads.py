"""The services of the lanes benchmark, and the reads that are sent to each."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.cell import build_site
from benchmarks.harness.environment import now_us, wrapper_command
from benchmarks.harness.report import Report
from benchmarks.harness.run_directory import databases_of
from benchmarks.harness.single_domain import DomainFailed, DomainSource, MachineSource, ProcessSource
from benchmarks.sites.client import Client, Send
from benchmarks.sites.flows import Article, visit
from exec_wrapper.examples.key_value_commands import encode_get, encode_set
from images.catalog import Catalog
from replica_manager.services.site import open_site
lazy from benchmarks.harness.native_rubis import DATA_SET, START_TIME_US, native_rubis
lazy from rubis_adapter.client_emulator.replies import judge
lazy from rubis_adapter.client_emulator.transitions import load_mix
lazy from rubis_adapter.client_emulator.visitor import Visitor
lazy from rubis_adapter.population.data_sets import DATA_SETS
lazy from rubis_adapter.reply_reader import ReplyReader
lazy from rubis_adapter.tiers.service_processes import DatabaseKind

RUBIS_REQUESTS = 500
RUBIS_VISITORS = 10
_UPLOAD_BYTES = 4096


class Workload(NamedTuple):
    """A service and its reads."""

    source: Callable[[int], DomainSource]
    """Returns the replica for a number of lanes. The two replicas must not share files."""
    prepare: Callable[[Send], list[bytes]]
    """Sends ordered requests to set up the state, and returns the reads to measure."""
    start_us: int
    target: float
    """The least ratio that eight lanes should reach on two cores."""
    ready_text: str = ""
    """For a service that starts its lanes under load: what its console shows once it has `{lanes}` of them."""


@contextmanager
def waiting(_directory: Path, _images: Path, _report: Report) -> Iterator[Workload]:
    """Key-value reads that wait 50 ms and use no CPU."""

    def prepare(send: Send) -> list[bytes]:
        send(encode_set(b"key", b"value"))
        return [encode_get(b"key")]

    command = wrapper_command("benchmarks.lanes.waiting_service")
    yield Workload(lambda _: ProcessSource(command), prepare, now_us(), 6.0)


@contextmanager
def django(_directory: Path, images: Path, report: Report) -> Iterator[Workload]:
    """The pages that a logged-in administrator sees when searching for a note and reading it."""
    site = open_site("django", Catalog(images))
    source = MachineSource(build_site(site, images, report).image_id, images, "subprocess")

    def prepare(send: Send) -> list[bytes]:
        reads: list[bytes] = []

        def record(request: bytes) -> bytes:
            if client.step in ("search", "read"):
                reads.append(request)
            return send(request)

        client = Client(record, site.description.url)
        visit("django", client, site.secret("admin_password"), Article.of("lanes", _UPLOAD_BYTES))
        return reads

    yield Workload(lambda _: source, prepare, now_us(), 1.6, "{lanes} lanes are ready")


@contextmanager
def rubis(directory: Path, _images: Path, report: Report) -> Iterator[Workload]:
    """The browsing mix without think times, on MariaDB."""
    report("rubis: creating the data set")
    with native_rubis(DatabaseKind.MARIADB, directory=databases_of(directory)) as site:
        yield Workload(lambda lanes: ProcessSource(tuple(site.command(f"l{lanes}-"))), _browse, START_TIME_US, 1.6)


def _browse(send: Send) -> list[bytes]:
    table, users = load_mix("browsing"), DATA_SETS[DATA_SET].users
    visitors = [Visitor(table, users, 1, number) for number in range(RUBIS_VISITORS)]
    reads: list[bytes] = []
    for visitor in visitors * (RUBIS_REQUESTS // RUBIS_VISITORS):
        interaction, request = visitor.next_request()
        reads.append(request.encode("localhost"))
        reply = ReplyReader().feed(send(reads[-1]))
        if reply is None or judge(interaction, reply) is not None:
            raise DomainFailed(f"{request.path} did not return its page")
        visitor.record_page(reply)
        visitor.advance()
    return reads


WORKLOADS: Mapping[str, Callable[[Path, Path, Report], AbstractContextManager[Workload]]] = {
    "waiting": waiting,
    "django": django,
    "rubis": rubis,
}
