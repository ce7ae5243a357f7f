"""What a blocked thread sees does not depend on how fast it wakes."""

import errno
import subprocess
from pathlib import Path

import pytest

from tests.exec_wrapper.adapters.shim.test_contract import supervised

pytestmark = [pytest.mark.slow, pytest.mark.needs("gcc", "mounts")]


def test_a_woken_thread_does_not_race_with_the_one_that_has_the_turn(shim_library: str, tmp_path: Path) -> None:
    program, place = tmp_path / "races", tmp_path / "files"
    place.mkdir()
    subprocess.run(["gcc", "-pthread", "-o", program, Path(__file__).with_name("races.c")], check=True)
    assert supervised([str(program)], shim_library, place).splitlines() == [
        "both: 2 2 2",
        "taken back: 0",
        f"signal: {-errno.EINTR} {-errno.EINTR}",
        "bytes: 100",
    ]
