"""No error of the operating system ends in a traceback, in any command."""

import errno
import json
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy.exc import OperationalError

from replica_manager.cli.failures import failure_of
from tests.replica_manager.cli.broken_machine import SITUATIONS

ISOLATED = """
mount -t tmpfs -o size=8m tmpfs /run && mount -t tmpfs tmpfs /dev/shm &&
exec setpriv --bounding-set=-all --inh-caps=-all "$@"
"""
EXPECTED = {
    "missing files": ("status", 2, "there is no such file"),
    "unreadable files": ("status", 2, "Permission denied"),
    "unreadable directories": ("keys init", 1, "Permission denied"),
    "read-only directory": ("keys init", 1, "Permission denied"),
    "directories for files": ("status", 2, "Is a directory"),
    "files for directories": ("keys init", 1, "Not a directory"),
    "loops of links": ("keys init", 1, "symbolic links"),
    "long socket paths": ("status", 2, "bytes too long"),
    "long names": ("keys init", 1, "File name too long"),
    "full disk": ("keys init", 1, "No space left on device"),
    "no room for files": ("keys init", 1, "File too large"),
    "few descriptors": ("server run --id 0", 1, "Too many open files"),
    "no working directory": ("image list --directory given→", 1, "the working directory no longer exists"),
    "full output": ("version", 1, "cannot write to standard output: No space left on device"),
    "closed pipe": ("status", 4, ""),
    "closed pipe for both outputs": ("status", 4, ""),
    "closed streams": ("cell check", 0, "1 warning"),
    "Latin-1 terminal": ("state show given→", 1, "given\\u2192"),
    "ASCII terminal": ("cell check", 0, "1 warning"),
}
"""For each situation a command that meets it, with its exit code and words of its message."""


@pytest.mark.long
@pytest.mark.netns
@pytest.mark.parametrize("situation", SITUATIONS)
def test_every_command_ends_with_a_sentence_and_a_documented_exit_code(situation: str) -> None:
    namespaces = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child", "sh", "-c", ISOLATED, "sh"]
    program = [sys.executable, "-m", "tests.replica_manager.cli.broken_machine", situation]
    done = subprocess.run([*namespaces, *program], cwd=Path(__file__).parents[3], stdout=subprocess.PIPE, check=True)
    outcomes = json.loads(done.stdout)
    assert len(outcomes) > 60
    signs = ("Traceback", "internal error", "Exception ignored")
    wrong = {
        command: (code, said)
        for command, (code, said) in outcomes.items()
        if code not in range(7) or any(sign in said for sign in signs)
    }
    assert not wrong, "\n".join(f"{command}: {code}: {said[-400:]}" for command, (code, said) in wrong.items())
    command, code, words = EXPECTED[situation]
    assert (outcomes[command][0], words in outcomes[command][1]) == (code, True), outcomes[command]


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (ExceptionGroup("tasks", [OSError(errno.ENOSPC, "No space left on device", "/a")]), "/a: No space left"),
        (OperationalError("SELECT 1", (), sqlite3.OperationalError("disk I/O error")), "disk I/O error"),
        (OSError("AF_UNIX path too long"), "107 bytes"),
        (BrokenPipeError(errno.EPIPE, "Broken pipe"), "Broken pipe"),
        (RuntimeError("can't start new thread"), "new thread"),
        (MemoryError(), "out of memory"),
    ],
)
def test_an_error_of_the_system_is_not_called_a_bug(error: Exception, words: str) -> None:
    failure = failure_of(error)
    assert failure.lines[0].startswith("error: ")
    assert (words in failure.lines[0], failure.code) == (True, 1)


def test_a_name_that_is_not_utf_8_is_not_reported_as_a_bug() -> None:
    with pytest.raises(UnicodeEncodeError) as raised:
        "/srv/cl\udce9/state".encode()
    assert failure_of(raised.value).lines[0] == "error: a path or an argument is not valid UTF-8"
