"""What the status, `spare status` and the metrics say about clean disks."""

from unittest.mock import Mock, patch

import pytest

from replica_manager.admin.scrubs import Age, Upkeep
from replica_manager.api import models
from replica_manager.core.clean_disk_records import CleanDisk, CleanDiskSettings
from replica_manager.core.clean_disks.upkeep import CleanDisks
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.status import Status
from replica_manager.protocol.version import CLONES_SINCE
from replica_manager.server.control.clean_disk_status import clean_disk_report
from replica_manager.server.control.metrics import new_registry, render

HOUR_MS = 3_600_000


def status_at(now_ms: int, costs_ms: list[int], *, is_calm: bool = False) -> Status:
    """Return the status as a client gets it. Each disk was rebuilt at time 0, and the interval is an hour."""
    cell, buffer, need = Mock(version=CLONES_SINCE, sequence=9), Mock(prefix=4), Mock(fresh=None)
    cell.roll_outs.settled, cell.mode.server_count, need.active_twin.return_value = {}, 2, None
    disks = CleanDisks(0, CleanDiskSettings(1000, interval_ms=HOUR_MS), cell, buffer, need, Mock(), Mock())
    if costs_ms:
        disks.restore(CleanDisk(index, "", 5, 5, 5, 0, cost_ms) for index, cost_ms in enumerate(costs_ms))
    with patch.object(disks, "_is_calm", return_value=is_calm):
        disks.on_timer(now_ms, CoreOutput())
    return Status.parse((Status.of(server=0) | clean_disk_report(disks, now_ms)).document)


def upkeep(status: Status) -> Upkeep:
    never = Age(0, None, False)
    return Upkeep(never, never, [], {0: status.clean_disks})


def samples(status: Status) -> list[str]:
    return [line for line in render(new_registry(lambda: status)).decode().splitlines() if line[:11] == "spare_clean"]


def test_a_small_cell_shows_nothing() -> None:
    status = status_at(HOUR_MS, [])
    assert (status.document, samples(status), upkeep(status).lines[1:]) == ({"server": 0}, [], [])
    assert "clean_disks" not in upkeep(status).document


@pytest.mark.parametrize(
    ("now_ms", "cost_ms", "is_calm", "text"),
    [
        (HOUR_MS // 6, 1000, True, "10 min old, rebuild due in 50 min"),
        (3 * HOUR_MS, HOUR_MS // 10, True, "3 h old, rebuild due in 7 h"),
        (2 * HOUR_MS, 1000, False, "2 h old, rebuild due"),
        (2 * HOUR_MS, 1000, True, "2 h old, being rebuilt"),
        (3 * HOUR_MS, 1000, False, "3 h old, overdue"),
        (3 * HOUR_MS, 1000, True, "3 h old, overdue, being rebuilt"),
    ],
)
def test_a_disk_is_shown_with_its_age(now_ms: int, cost_ms: int, is_calm: bool, text: str) -> None:
    status = status_at(now_ms, [cost_ms] * 2, is_calm=is_calm)
    assert upkeep(status).lines[1:] == [f"clean disk {directory} of s0: {text}" for directory in (0, 1)]
    assert f'spare_clean_disk_overdue{{directory="1"}} {float("overdue" in text)}' in samples(status)
    assert models.Upkeep.model_validate(upkeep(status).document).clean_disks[1].age_s == now_ms / 1000


def test_only_the_missing_disk_is_being_built() -> None:
    status = status_at(HOUR_MS // 6, [1000], is_calm=True)
    assert [line.partition(": ")[2] for line in upkeep(status).lines[1:]] == [
        "10 min old, rebuild due in 50 min",
        "missing, being built",
    ]
    assert 'spare_clean_disk_missing{directory="1"} 1.0' in samples(status)
