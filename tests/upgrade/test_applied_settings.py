"""The previous release reads the settings that this one has applied. Otherwise it takes the cell for a stopped one."""

import subprocess
import sys
from pathlib import Path

import pytest

from replica_manager.config.applied import store_applied
from replica_manager.config.paths import CellPaths
from replica_manager.protocol.version import FLOOR_VERSION
from tests.operations.live_cell import LiveCell
from tests.upgrade.recordings import unpack_program

pytestmark = pytest.mark.slow

READ = """
import pathlib, sys, msgspec
from replica_manager.config.schema import Config
msgspec.json.decode(pathlib.Path(sys.argv[1]).read_bytes(), type=Config, dec_hook=lambda wanted, value: wanted(value))
"""


def test_a_cell_that_may_be_downgraded_has_settings_that_the_previous_release_reads(tmp_path: Path) -> None:
    program = unpack_program(FLOOR_VERSION, tmp_path / "release")
    for mode, limit in (("spare", f"max_protocol_version = {FLOOR_VERSION}"), ("pbft", "")):
        config = LiveCell(tmp_path / mode, cell=limit, mode=mode).config
        (directory := CellPaths.of(config).runtime_dir).mkdir()
        store_applied(config)
        subprocess.run([sys.executable, "-c", READ, directory / "cell.json"], cwd=program, check=True)
