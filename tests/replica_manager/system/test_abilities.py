"""The probe needs only the standard library, and tells root which capability is missing."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.unprivileged import unprivileged_user

PROGRAM = "from replica_manager.system.abilities import Ability, lacking; print(lacking(*Ability))"


def obstacle(*prefix):
    command = [*prefix, sys.executable, "-S", "-c", PROGRAM]
    return subprocess.check_output(command, cwd=Path(__file__).parents[3], text=True).strip()


def test_an_ordinary_user_is_told_to_be_root():
    with unprivileged_user() as user:
        assert "run as root" in obstacle(*user.prefix)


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
    assert expected in obstacle("setpriv", f"--bounding-set={dropped}")


@pytest.mark.needs("mounts", "networks")
def test_capabilities_are_not_enough_in_a_container_that_protects_the_kernel_settings():
    script = 'mount --bind --read-only /proc/sys /proc/sys && exec "$@"'

    assert "cannot create networks (Read-only file system)" in obstacle("unshare", "--mount", "sh", "-c", script, "sh")
