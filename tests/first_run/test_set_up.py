"""Set-up leaves the machine's services as they were."""

import os
import runpy
import signal
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

system_packages = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "packaging/system_packages.py")))
WANTS = "systemd/system/multi-user.target.wants"


@pytest.fixture
def policy(tmp_path):
    (tmp_path / "usr/sbin").mkdir(parents=True)
    return tmp_path / "usr/sbin/policy-rc.d"


def link(root, *names, target="/lib/unit"):
    for path in (root / "etc" / name for name in names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.symlink_to(target)


def links(root):
    return {str(path.relative_to(root / "etc")) for path in root.rglob("*") if path.is_symlink()}


def test_new_services_are_disabled_and_those_of_the_user_stay_even_if_an_upgrade_moves_them(tmp_path, policy):
    link(tmp_path, f"{WANTS}/own.service", "rc2.d/S01own")

    with system_packages.services_unchanged(tmp_path):
        assert subprocess.run([policy, "own", "restart"], check=False).returncode == 101
        link(tmp_path, f"{WANTS}/new.service", "systemd/user/sockets.target.wants/new.socket", "rc2.d/S01new")
        link(tmp_path, "systemd/system/masked.service", target=os.devnull)
        (tmp_path / "etc/rc2.d/S01own").rename(tmp_path / "etc/rc2.d/S02own")

    assert links(tmp_path) == {f"{WANTS}/own.service", "rc2.d/S02own", "rc2.d/K01new", "systemd/system/masked.service"}
    assert not policy.exists()


def test_a_failed_installation_enables_nothing_and_restores_the_policy_of_the_user(tmp_path, policy):
    policy.write_text("own")

    @system_packages.services_unchanged(tmp_path)
    def install():
        link(tmp_path, f"{WANTS}/new.service")
        raise OSError

    with pytest.raises(OSError):
        install()

    assert (links(tmp_path), policy.read_text()) == (set(), "own")


def test_ctrl_c_takes_effect_after_the_installation():
    steps = []
    previous = signal.signal(signal.SIGINT, lambda *_: steps.append("interrupted"))
    try:
        with system_packages.signals_deferred():
            signal.raise_signal(signal.SIGINT)
            steps.append("installed")
    finally:
        signal.signal(signal.SIGINT, previous)

    assert steps == ["installed", "interrupted"]
