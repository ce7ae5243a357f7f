"""Files that must survive a power cut. `tests/power_loss` shows that they do."""

import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from replica_manager.system.durable_files import make_mark, replace_file, rewrite_file


def test_a_file_is_private_and_has_the_new_content_alone(tmp_path: Path) -> None:
    file = tmp_path / "mode"
    replace_file(file, b"a longer former content")
    replace_file(file, b"new")
    assert file.read_bytes() == b"new"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert list(tmp_path.iterdir()) == [file]


def test_a_rewritten_file_keeps_its_mode_and_owner(tmp_path: Path) -> None:
    replace_file(file := tmp_path / "spare.toml", b"former", 0o664, owner=(1234, 1234))
    rewrite_file(file, b"new")
    assert (file.read_bytes(), stat.S_IMODE(file.stat().st_mode)) == (b"new", 0o664)
    assert file.stat().st_uid == (os.geteuid() or 1234)


@pytest.mark.needs("root")
def test_a_colleague_who_rewrites_a_file_leaves_it_to_their_group(tmp_path: Path) -> None:
    replace_file(file := tmp_path / "spare.toml", b"former", 0o660, owner=(1234, 1234))
    tmp_path.chmod(0o777)
    script = f"""
import os, pathlib
from replica_manager.system.durable_files import rewrite_file
os.chdir({str(tmp_path)!r}); os.setgroups([1234]); os.setgid(4321); os.setuid(4321)
rewrite_file(pathlib.Path("spare.toml"), b"new")
"""
    subprocess.run([sys.executable, "-c", script], check=True)
    assert (file.read_bytes(), file.stat().st_gid) == (b"new", 1234)


def test_a_file_that_cannot_be_replaced_stays_and_nothing_else_does(tmp_path: Path) -> None:
    occupied = tmp_path / "directory"
    (occupied / "inside").mkdir(parents=True)
    with pytest.raises(OSError, match="directory"):
        replace_file(occupied, b"new")
    assert list(tmp_path.iterdir()) == [occupied]


def test_a_mark_is_made_once_and_keeps_what_is_there(tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    make_mark(mark)
    assert stat.S_IMODE(mark.stat().st_mode) == 0o600
    mark.write_text("something")
    make_mark(mark)
    assert mark.read_text() == "something"
