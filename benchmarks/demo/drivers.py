"""Chooses how the demo runs its domains: as virtual machines, as containers, or as child processes."""

import importlib.util
import subprocess
from collections.abc import Callable, Mapping
from typing import NamedTuple

from benchmarks.demo.settings import RUBIS, TAMPERED
from benchmarks.harness.cell import Driver
from replica_manager.admin.checks.machine import check_machine
from replica_manager.system.abilities import Ability, Obstacle, image_obstacle, lacking
from replica_manager.system.release import install_command


class _Form(NamedTuple):
    name: str
    weakness: str
    checks: tuple[str, ...]
    """The checks of `spare doctor` that must pass."""


_FORMS: Mapping[Driver, _Form] = {
    "libvirt": _Form("virtual machines", "which share this one host", ("virtual machines", "QEMU user")),
    "lxc": _Form("containers", "which share the host's kernel", ("containers", "control groups")),
    "subprocess": _Form("child processes", "which are not isolated from each other or from your files", ()),
}
"""The best isolation comes first."""


class Choice(NamedTuple):
    """A driver, and two lines for the user: what its isolation lacks, and how to get more."""

    driver: Driver
    lines: tuple[str, str]


class DemoRefused(Exception):
    """Raised when this machine cannot run the demo as requested. Nothing was started."""

    def __init__(self, message: str, hint: str) -> None:
        """`hint` gives the next step."""
        super().__init__(message)
        self.hint = hint


def obstacle_here(driver: Driver, is_named: bool) -> Obstacle | None:
    """Return why this machine cannot run an image with `driver`.

    A user who names a driver may have built the image elsewhere, so only what the cell itself needs is checked then.
    """
    if obstacle := lacking(Ability.MOUNTS, Ability.NETWORKS) if is_named else image_obstacle():
        return obstacle
    needed = {"network namespaces", *_FORMS[driver].checks, *([] if is_named else ["image builds"])}
    if problems := [check.problem for check in check_machine() if check.name in needed and check.problem]:
        return Obstacle(problems[0], "install what `spare doctor` lists")
    if driver != "subprocess" and importlib.util.find_spec("libvirt") is None:
        return Obstacle("the Python module libvirt is missing", install_command("libvirt"))
    return None


def require_launcher() -> None:
    """Raise `DemoRefused` unless `env` and `setpriv` can start a child process as a domain. Those of BusyBox cannot."""
    command = ("env", "--chdir=/", "setpriv", "--pdeathsig", "KILL", "--", "env")
    probe = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if probe.returncode != 0:
        reason = probe.stderr.partition("\n")[0]
        raise DemoRefused(
            f"the demo cannot start its replicas: {reason}",
            "install `env` from coreutils, and `setpriv` from util-linux 2.33 or later",
        )


def choose_driver(
    service: str, named: Driver | None, find_obstacle: Callable[[Driver, bool], Obstacle | None] = obstacle_here
) -> Choice:
    """Return the `named` driver, or else the best one that can run `service`.

    Raises:
        DemoRefused: the named driver cannot run the service, or none can.
    """
    drivers = [driver for driver in _FORMS if driver != "libvirt" or service not in TAMPERED]
    obstacles: list[Obstacle] = []
    for driver in [named] if named else drivers:
        needs_image = (service, driver) != (RUBIS, "subprocess")
        if needs_image and (obstacle := find_obstacle(driver, named is not None)):
            obstacles.append(obstacle)
            continue
        form, best = _FORMS[driver], _FORMS[drivers[0]]
        if obstacles:
            advice = f"for {best.name}: {obstacles[0].remedy} ({obstacles[0].problem})"
        elif form is best:
            advice = "for a host per server: see `spare deploy --help`"
        else:
            advice = f"for {best.name}: use --driver {drivers[0]}"
        return Choice(driver, (f"replicas run as {form.name}, {form.weakness}", advice))
    option = f"--driver {named}" if service == RUBIS else f"--service {service}"
    problem, remedy = obstacles[-1]
    raise DemoRefused(
        f"the demo cannot run with {option} here: {problem}",
        f"{remedy}; or run `spare demo` without --service and --driver, which works on any machine",
    )
