"""`spare cell check` and a deployment to hosts say what storage without reflinks costs."""

import json
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from replica_manager.admin.checks import reflinks
from replica_manager.cli.root import spare
from replica_manager.system.mounts import lacks_reflinks
from tests.replica_manager.deploy.hosts.fake_hosts import TEXT, deployed
from tests.replica_manager.deploy.machine.fake_members import FILE

OFF = "[recovery]\nclean_disk_bytes_min = 0\n"


def test_the_probe_agrees_with_cp_and_leaves_nothing(tmp_path: Path) -> None:
    is_lacking = lacks_reflinks(tmp_path / "not" / "yet")
    assert not list(tmp_path.iterdir())
    (tmp_path / "a").write_text("data")
    copy = subprocess.run(["cp", "--reflink=always", "a", "b"], cwd=tmp_path, capture_output=True, check=False)
    assert is_lacking == bool(copy.returncode)


@pytest.mark.parametrize(
    ("text", "lacking", "place"),
    [
        (FILE, "state", "state"),
        (f'{FILE}[[server]]\nid = 0\nstorage = ["ext4", "xfs"]\n[[server]]\nid = 1\n', "ext4", "ext4"),
        (FILE, "elsewhere", ""),
        (FILE + OFF, "state", ""),
        (FILE.replace("[cell]", '[cell]\nmode = "crash"'), "state", ""),
    ],
    ids=["default", "one directory", "reflinks", "no clean disks", "other mode"],
)
def test_a_check_has_a_note(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, lacking: str, place: str
) -> None:
    monkeypatch.setattr(reflinks, "lacks_reflinks", lambda path: path.is_relative_to(tmp_path / lacking))
    (file := tmp_path / "spare.toml").write_text(text)
    shown, document = (CliRunner().invoke(spare, ["cell", "check", "-c", str(file), *o]) for o in ((), ("-o", "json")))
    assert (shown.exit_code, len(json.loads(document.stdout)["notes"])) == (0, bool(place)), shown.output
    assert (f"note: no reflinks in {tmp_path / place}: " in shown.stdout) == ("XFS" in shown.stdout) == bool(place)


def test_a_deployment_names_the_hosts() -> None:
    cell = deployed()
    cell.change_member("b", "server-1", lacks_reflinks=True)
    (note,) = cell.plan().notes
    assert note.startswith("no reflinks in the storage of b: ")
    cell.text = TEXT + OFF
    assert cell.plan().notes == []
