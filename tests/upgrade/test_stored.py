"""Everything that a release has stored opens whole with this code; `stored_files` lists it."""

import json
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from benchmarks.harness.single_domain import ProcessSource
from benchmarks.replay import replay
from images.catalog import Catalog
from images.manifest import encode_manifest
from replica_manager.cli.root import spare
from replica_manager.config.loader import load
from replica_manager.hypervisor.boot_image import boot_image
from replica_manager.protocol.version import NEWEST_VERSION
from replica_manager.records.recording.file import Recording
from replica_manager.server.storage.stable_log import SqliteStableStorage
from replica_manager.server.storage.stored_state import read_checkpoint
from replica_manager.system.event_loop import run as run_event_loop
from tests.operations.live_cell import SERVICE, UNSUPERVISED, LiveCell
from tests.tiers import sample
from tests.upgrade.json_keys import KeyCollector
from tests.upgrade.recordings import RELEASES, content, is_contained, unpack_recorded
from tests.upgrade.stored_files import (
    APPENDS,
    KEYS,
    require_every_write,
    restore_cell,
    state_digests,
    wait_for_the_operator,
)

REMOVED_KEYS = {"GET /metrics: spare_log_write_ms_p50_total"}
"""These have an upgrade step."""
all_releases = pytest.mark.parametrize("version", RELEASES)
older_releases_long = pytest.mark.parametrize("version", sample(RELEASES, keep=RELEASES[-1:]))


@pytest.fixture
def stored(version: int, tmp_path: Path) -> Path:
    return unpack_recorded(version, "stored", tmp_path / "stored")


@pytest.fixture
def facts(stored: Path) -> dict[str, Any]:
    return json.loads((stored / "facts.json").read_text())


@pytest.mark.slow
@pytest.mark.timeout(1200)
@older_releases_long
def test_the_cell_restarts_with_every_write_and_prints_the_same_json_keys(
    make_cell: Callable[..., LiveCell], stored: Path, facts: dict[str, Any], version: int
) -> None:
    cell = make_cell()
    restore_cell(cell, stored / "cell")
    wait_for_the_operator(cell)
    assert is_contained(facts["events"], cell.events())
    assert "restarting the cell from its disks" in cell.ok("cell", "up")
    require_every_write(cell)
    cell.wait_whole()
    assert state_digests(cell) == [facts["export"]["digest"]] * 4
    cell.wait("the newest version", lambda: cell.ask(0)["version"]["cell"] == NEWEST_VERSION)
    changes = facts["history"]["changes"]
    assert is_contained(changes, json.loads(cell.ok("history", "-o", "json"))["changes"][: len(changes)])

    collector, recorded = KeyCollector(cell), content(version, "interface")
    collector.collect()  # `history --verify` is among its commands: the stored audit logs go on intact
    assert sorted(set(recorded["cell keys"]) - collector.keys - REMOVED_KEYS) == []
    for kind, keys in collector.event_keys.items():
        assert set(recorded["event keys"].get(kind, ())) <= set.union(*keys), f"the data of the event {kind}"


@pytest.mark.slow
@all_releases
def test_the_logs_begin_at_a_checkpoint_of_that_version(stored: Path, version: int) -> None:
    for server in ("s0", "s1"):
        with closing(
            SqliteStableStorage(stored / "cell/state" / server / "agreement.db", on_sync_failure=None)
        ) as storage:
            state = read_checkpoint(storage)
        assert state is not None
        assert state.version == version


@pytest.mark.slow
@older_releases_long
def test_the_state_file_starts_a_cell_with_every_write(
    make_cell: Callable[..., LiveCell], stored: Path, facts: dict[str, Any]
) -> None:
    cell, digest = make_cell(cell=UNSUPERVISED, crash_ms=30_000), facts["export"]["digest"]
    cell.ok("state", "import", str(stored / "cell/shop.state"), "--digest", digest)
    require_every_write(cell)
    assert set(state_digests(cell)) == {digest}


@pytest.mark.slow
@older_releases_long
def test_the_recording_replays_with_the_same_bytes(stored: Path, facts: dict[str, Any], tmp_path: Path) -> None:
    recording = Recording(stored / "cell/recordings/s0.recording")
    assert recording.torn_bytes == 0
    assert facts["checkpoint"]["point"] in [one.point for one in recording.checkpoints]
    command = (sys.executable, "-m", "exec_wrapper", "--link", "unix:{channel}", SERVICE, "--directory", "{disk}")
    result = run_event_loop(replay(recording, ProcessSource(command), tmp_path, print))
    assert result.is_equal, result.differences
    assert result.requests == recording.request_count > len(KEYS) * len(APPENDS)
    assert result.states


@all_releases
@pytest.mark.slow
def test_the_manifest_keeps_its_digest_and_the_approval_is_valid(stored: Path, facts: dict[str, Any]) -> None:
    file, row = stored / "catalog/spare.toml", facts["image"]
    image = boot_image(load(file), 0, "key-value")  # raises unless the image is approved
    assert image.digest == row["digest"]
    assert Catalog(stored / "catalog/images").damaged() == ()
    manifest = json.loads((image.directory / "manifest.json").read_bytes())
    assert is_contained(manifest, json.loads(encode_manifest(image.manifest)))
    listed = CliRunner().invoke(spare, ["image", "list", "-c", str(file), "-o", "json"])
    assert is_contained([{**row, "directory": str(image.directory)}], json.loads(listed.stdout)["images"])
    history = json.loads(CliRunner().invoke(spare, ["image", "history", "-c", str(file), "-o", "json"]).stdout)
    assert history["problems"] == []
    assert [(one["image"], one["state"]) for one in history["approvals"]] == [(row["image"], "newest")]
