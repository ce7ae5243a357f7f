"""Locks on files and directories."""

import os
import subprocess

import pytest

from replica_manager.system.locks import locked


def is_taken(path):
    """Ask flock(1), which locks like the members of every release."""
    return subprocess.run(["flock", "--nonblock", path, "true"], check=False).returncode == 1


def test_a_locked_file_keeps_its_content_and_stays(tmp_path):
    (file := tmp_path / "lock").write_text("content")
    with locked(file):
        assert is_taken(file)
    assert (is_taken(file), file.read_text()) == (False, "content")


def test_a_second_holder_of_a_directory_is_refused(tmp_path):
    with locked(tmp_path, os.O_DIRECTORY):
        with pytest.raises(LookupError, match="busy"), locked(tmp_path, os.O_DIRECTORY, refusal=LookupError("busy")):
            pass
        assert is_taken(tmp_path)


def test_a_waiter_gets_the_lock_once_a_child_that_inherited_it_has_ended(tmp_path):
    with locked(file := tmp_path / "lock") as descriptor:
        child = subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[descriptor])
    with child:
        assert is_taken(file)
        with locked(file, on_wait=child.stdin.close):
            assert child.stdin.closed
