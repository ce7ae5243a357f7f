"""`spare cell supervise`, and its former name `keep`."""

from pathlib import Path

from click.testing import CliRunner

from replica_manager.cli.root import spare
from replica_manager.config.paths import CellPaths
from replica_manager.deploy.machine.supervisor.process import supervisor_command


def test_the_supervisor_needs_a_started_cell(tmp_path: Path) -> None:
    result = CliRunner().invoke(spare, ["cell", "supervise", "--runtime-dir", str(tmp_path)])
    assert result.exit_code == 2
    assert f"no cell was started with {tmp_path}" in result.output


def test_cell_up_starts_the_supervisor(tmp_path: Path) -> None:
    assert supervisor_command(CellPaths(tmp_path, tmp_path))[-4:-2] == ("cell", "supervise")
