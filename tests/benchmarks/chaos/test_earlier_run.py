"""A run is skipped only if a report shows that the same schedule has passed with the same code."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from benchmarks.chaos.run import passed_report, schedule_digest
from benchmarks.chaos.schedule import find_schedule, load_schedule
from benchmarks.harness.environment import UNKNOWN

SCHEDULE = load_schedule(find_schedule("quick"))
SHORTER = msgspec.structs.replace(SCHEDULE, step=SCHEDULE.step[:1])
COMMIT = "0123456789ab"
PASSED = {"commit": COMMIT, "commit_after": COMMIT, "schedule_digest": schedule_digest(SCHEDULE), "problems": []}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "report.json"


def test_the_same_schedule_has_passed_with_the_same_sources(file: Path) -> None:
    file.write_text(json.dumps(PASSED))
    assert passed_report(file, SCHEDULE, COMMIT) == PASSED


@pytest.mark.parametrize(
    "difference",
    [
        {"commit": f"{COMMIT}+0a0b0c0d"},
        {"commit_after": f"{COMMIT}+0a0b0c0d"},
        {"schedule_digest": schedule_digest(SHORTER)},
        {"problems": ["a write is lost"]},
    ],
)
def test_a_changed_or_failed_schedule_is_run_again(file: Path, difference: dict[str, Any]) -> None:
    file.write_text(json.dumps(PASSED | difference))
    assert passed_report(file, SCHEDULE, COMMIT) is None


def test_unknown_sources_are_never_the_same(file: Path) -> None:
    file.write_text(json.dumps(PASSED | {"commit": UNKNOWN, "commit_after": UNKNOWN}))
    assert passed_report(file, SCHEDULE, UNKNOWN) is None


@pytest.mark.parametrize("text", [None, "", "[]", json.dumps(PASSED)[:-1]])
def test_a_missing_or_torn_report_is_ignored(file: Path, text: str | None) -> None:
    if text is not None:
        file.write_text(text)
    assert passed_report(file, SCHEDULE, COMMIT) is None
