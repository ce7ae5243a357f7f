"""A cell of child processes needs neither root nor a Python that was built against a recent C library."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable

import pytest

from tests.operations.live_cell import LiveCell

pytestmark = pytest.mark.long

NOBODY = 65534
AS_NOBODY = ("setpriv", "--reuid", str(NOBODY), "--regid", str(NOBODY), "--clear-groups")
READER = ("--securebits", "+no_setuid_fixup", "--inh-caps", "+dac_read_search", "--ambient-caps", "+dac_read_search")
"""Keeps the right to read, for a checkout below a directory that only root may enter."""
PORTABLE_PYTHON = """\
import os, signal

for module, name in ((os, "pidfd_open"), (os, "P_PIDFD"), (os, "memfd_create"), (signal, "pidfd_send_signal")):
    vars(module).pop(name, None)
spawn = os.posix_spawnp


def without_setsid(*arguments, setsid=False, **options):
    if setsid:
        raise NotImplementedError("posix_spawnp: setsid unavailable on this platform")
    return spawn(*arguments, **options)


os.posix_spawnp = without_setsid
"""


def can_run_spare(launcher: tuple[str, ...]) -> bool:
    command = [*launcher, sys.executable, "-Pc", "import replica_manager"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def test_an_ordinary_user_with_a_portable_python_runs_a_cell(make_cell: Callable[..., LiveCell]) -> None:
    """The background weight cannot work for that user; `status` and an event say so once it is needed."""
    cell = make_cell()
    cell.file.write_text(cell.file.read_text().replace("cpu_weight_background = 1.0", ""))
    (cell.directory / "sitecustomize.py").write_text(PORTABLE_PYTHON)
    cell.launcher = ("env", f"PYTHONPATH={cell.directory}:{cell.program}")
    if os.geteuid() == 0:
        shutil.chown(cell.directory, NOBODY, NOBODY)
        cell.directory.parent.chmod(0o755)
        launchers = [words for words in (AS_NOBODY, AS_NOBODY + READER) if can_run_spare(words)]
        if not launchers:
            pytest.skip("needs a checkout that other users can read, or CAP_DAC_READ_SEARCH")
        cell.launcher += launchers[0]
    no_effect = "cpu_weight_background has no effect"
    assert no_effect not in "".join(cell.spare("cell", "check")[1:]), "the file does not set it"
    cell.ok("cell", "up")
    assert cell.put_and_get(value=b"stored").endswith(b"stored")
    member = cell.record("server 0").identity.pid
    assert (os.getsid(member), cell.paths.control_socket(0).stat().st_uid != 0) == (member, True)
    cell.wait_whole()
    cell.ok("retire", "s0.g2", "--yes")  # its replacement boots in the background
    cell.wait("the warning in the status", lambda: no_effect in cell.spare("status")[1])
    cell.wait_whole()

    def warned() -> list[int]:
        return sorted(event["server"] for event in cell.events("host_warning") if no_effect in str(event))

    cell.wait("the warning of server 0", lambda: 0 in warned())  # Each server polls its domains once a second.
    assert warned() in ([0], [0, 1]), "once for each server; the other one lowers a domain that gives its state"
    cell.ok("cell", "down", "--yes")
    assert not cell.paths.runtime_dir.exists()
