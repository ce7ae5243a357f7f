"""The cells of `pbft` and `rebft` that a release has stored open whole; `stored_byzantine` describes them."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.operations.live_cell import LiveCell
from tests.tiers import sample
from tests.upgrade.json_keys import KeyCollector
from tests.upgrade.recordings import is_contained, unpack_recorded, versions_with
from tests.upgrade.stored_byzantine import APPENDS, MODES
from tests.upgrade.stored_files import require_every_write, restore_cell, state_digests

VERSIONS = versions_with("byzantine.tar.xz")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.parametrize("version", sample(VERSIONS, keep=VERSIONS[-1:])),
    pytest.mark.parametrize("mode", sample(MODES, keep=["pbft"])),
]


@pytest.fixture
def stored(version: int, mode: str, tmp_path: Path) -> Path:
    return unpack_recorded(version, "byzantine", tmp_path) / mode


@pytest.fixture
def facts(stored: Path) -> dict[str, Any]:
    return json.loads((stored / "facts.json").read_text())


@pytest.fixture
def cell(make_cell: Callable[..., LiveCell], stored: Path, version: int) -> LiveCell:
    restored = make_cell()
    restore_cell(restored, stored / "cell")
    if version == 3:  # Release 0.2.0 kept no file of handovers.
        assert "spare keys migrate" in restored.spare("keys", "init")[2]
        restored.ok("keys", "migrate")
    return restored


def test_the_cell_restarts_with_its_keys_and_every_write_and_prints_the_same_json_keys(
    cell: LiveCell, facts: dict[str, Any]
) -> None:
    assert is_contained(facts["events"], cell.events())
    cell.ok("cell", "up")
    require_every_write(cell, APPENDS)
    cell.wait_whole()
    assert state_digests(cell) == [facts["backup"]["digest"]] * 4
    assert cell.spare_status()["confirmed"]["epoch"] == facts["epoch"] > 0
    changes = facts["history"]["changes"]
    assert is_contained(changes, json.loads(cell.ok("history", "-o", "json"))["changes"][: len(changes)])

    collector = KeyCollector(cell)
    collector.collect_byzantine()  # It begins another epoch with the stored keys.
    assert sorted(set(facts["keys"]) - collector.keys) == []
    require_every_write(cell, APPENDS)


@pytest.mark.long
def test_the_backup_restores_the_cell(cell: LiveCell, facts: dict[str, Any]) -> None:
    cell.ok("restore", str(cell.directory / "backups"), "--fresh", "--yes")
    require_every_write(cell, APPENDS)
    assert set(state_digests(cell)) == {facts["backup"]["digest"]}
