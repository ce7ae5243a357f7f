"""The probe needs only the standard library, and tells root which capability is missing."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.unprivileged import unprivileged_user

MODULE = "replica_manager.system.abilities"


def python(prefix, *arguments):
    command = [*prefix, sys.executable, "-S", *arguments]
    return subprocess.check_output(command, cwd=Path(__file__).parents[3], text=True).strip()


def test_without_privileges_only_child_processes_are_possible():
    with unprivileged_user() as user:
        assert python(user.prefix, "-m", MODULE) == "subprocess"


@pytest.mark.needs("mounts", "networks")
@pytest.mark.parametrize(
    ("dropped", "expected"),
    [
        ("-sys_boot", "None"),
        ("-net_admin", "run with CAP_NET_ADMIN,"),
        ("-sys_admin,-net_admin", "run with CAP_SYS_ADMIN and CAP_NET_ADMIN,"),
    ],
)
def test_root_is_told_the_capabilities_that_it_lacks(dropped, expected):
    program = f"from {MODULE} import Ability, lacking; print(lacking(*Ability))"
    assert expected in python(["setpriv", f"--bounding-set={dropped}"], "-c", program)
