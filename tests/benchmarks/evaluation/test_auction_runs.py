"""The auction site at native speed: alone and in a cell, under its users."""

import os
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.evaluation.load_run import measure
from benchmarks.evaluation.matrix import LoadWork, reference_key
from benchmarks.evaluation.profile import QUICK, Load
from benchmarks.evaluation.services import Service, prepared
from benchmarks.evaluation.systems import Place, running
from rubis_adapter.tiers.service_processes import DatabaseKind
from tests.rubis_adapter.replicas import NEEDS
from tests.tiers import release

pytestmark = [
    pytest.mark.long,
    pytest.mark.db,
    pytest.mark.needs(*NEEDS[DatabaseKind.MARIADB]),
    pytest.mark.slow,
    pytest.mark.timeout(600),
]
ROOT = Path(__file__).parents[3]
PROFILE = replace(QUICK, up_ramp_s=0.0)


def silent(_line: str) -> None:
    """Discard a progress line."""


@pytest.fixture(scope="module")
def service() -> Iterator[Service]:
    with prepared("rubis", "tiny", "subprocess", ROOT, silent) as made:
        yield made


@pytest.fixture
def directory() -> Iterator[Path]:
    place = ROOT / "var" / "tests" / f"auction-{os.getpid()}"
    place.mkdir(parents=True)
    yield place
    subprocess.run(["rm", "-rf", str(place)], check=True)


@pytest.mark.parametrize("mode", [release("alone"), "spare"])
def test_users_are_served_and_every_process_of_a_domain_is_counted(
    service: Service, directory: Path, mode: str
) -> None:
    """The tiers are processes of other accounts: most of the CPU time is theirs."""
    key = reference_key(PROFILE, "alone" if mode == "alone" else "spare")
    with running(key, service, Place(directory, directory), silent) as system:
        work = LoadWork(key, Load(4, 0.0), 3.0, 0, is_timeline=True)
        sample = measure(system, work, PROFILE, seed=1)
        other = measure(system, replace(work, load=Load(4, 0.1), is_timeline=False), PROFILE, seed=2)
    assert sample.requests > 10
    assert sample.failed_requests == other.failed_requests == 0
    assert 0 < sample.p50_ms <= sample.p99_ms
    assert other.throughput_rps < sample.throughput_rps
    assert not sample.is_disturbed
    active = [part for part in sample.components if part.role == "active"]
    assert len(active) == (1 if mode == "alone" else 2)
    for part in active:
        assert part.cpu_s > 0.001 * sample.requests
        least_mib = 10 if part.role == "passive" else 80  # A passive replica shrinks if this machine has swap space.
        assert part.memory_bytes > least_mib << 20, "database, application server, web server, wrapper"
    assert sample.write_bytes() > 0
    assert sample.public_bytes is not None
    assert sum(sample.public_bytes.values()) > 1000 * sample.requests
    assert len(sample.series) > 5
    assert other.series == []
