"""One short run of the benchmark of scrubs."""

import tempfile
from pathlib import Path

import pytest

from benchmarks.recovery.scrub import measure
from rubis_adapter.tiers.service_processes import DatabaseKind
from tests.rubis_adapter.replicas import NEEDS

pytestmark = [
    pytest.mark.db,
    pytest.mark.needs(*NEEDS[DatabaseKind.MARIADB]),
    pytest.mark.slow,
    pytest.mark.release,
    pytest.mark.timeout(1800),
]


def test_a_scrub_under_writes_completes_without_an_alarm() -> None:
    with tempfile.TemporaryDirectory(prefix="spare-", dir="/var/tmp") as directory:
        found = measure(Path(directory), 8, 3, 900, print)
    print(found["loads"], found["ratio"])
    assert (found["is_complete"], found["alarms"]) == (True, [])
