"""Installs Debian packages without starting, stopping or enabling any service.

SPARE and its tests run their own instances of each server. Debian's packages ask policy-rc.d before they start or stop
a service. They have no such switch for enabling one, so the links that they have added are removed afterwards.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

LOG = Path("var/setup.log")
_INSTALL = ("apt-get", "install", "--quiet", "--yes", "--no-install-recommends", "--no-remove")
_POLICY = b"#!/bin/sh\n# Only while SPARE's set-up installs packages: start and stop no service.\nexit 101\n"
_SCOPES = ("system", "user")
_CLUSTERS = "etc/postgresql/*/*/start.conf"
_DATA_DIRECTORIES = {"mariadb-server": "var/lib/mysql"}
"""A package's installer renames or takes over this directory, even while another server uses it."""
_ENVIRONMENT = os.environ | {
    "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
    "LC_ALL": "C.UTF-8",
    "LANGUAGE": "",
    "DEBIAN_FRONTEND": "noninteractive",
    "NEEDRESTART_SUSPEND": "1",  # Ubuntu would restart every service whose libraries were upgraded
}


class Plan(NamedTuple):
    """What apt would do."""

    packages: list[str]
    """The requested packages that apt has, and can install without removing another."""
    summary: str
    """apt's lines about the packages that it must upgrade, and about the number and size of all packages."""


def has_apt() -> bool:
    """Return whether this machine uses Debian's package tools."""
    return all(map(shutil.which, ("apt-get", "dpkg-query")))


def missing(packages: Sequence[str]) -> list[str]:
    """Return those of `packages` that are neither installed nor provided by an installed package.

    A substitute usually conflicts with the package that it provides, as make-guile does with make.
    """
    states = _ask("dpkg-query", "--show", "--showformat=${db:Status-Status} ${Package}, ${Provides}\n")
    names = ", ".join(re.findall(r"(?m)^installed (.*)", states)).split(", ")
    present = {name.partition(" ")[0] for name in names}
    return [package for package in dict.fromkeys(packages) if package not in present]


def libraries_of(package: str) -> list[str]:
    """Return the libraries that a package depends on. Their names differ between releases of a distribution."""
    return re.findall(r"(?m)^  Depends: (lib\S+)$", _ask("apt-cache", "depends", package))


def occupied_directories(packages: Sequence[str], root: Path) -> dict[str, Path]:
    """Return those of the missing `packages` whose installation would touch existing data, with its directory."""
    directories = {package: root / path for package, path in _DATA_DIRECTORIES.items() if package in packages}
    return {package: directory for package, directory in directories.items() if any(directory.glob("*"))}


def update() -> None:
    """Fetch the package lists. apt fails if any source is broken, even one that set-up does not need."""
    try:
        _run("apt-get", "update", "--quiet")
    except subprocess.CalledProcessError:
        sys.stderr.write("[setup] apt-get update has failed, as shown above; continuing with the lists that apt has\n")


def plan(wanted: Sequence[str]) -> Plan:
    """Return what apt can install of the missing packages `wanted`."""
    packages = list(wanted)
    if not _is_installable(packages):
        _run("apt-get", "check")  # a broken installation is an error, not a reason to leave everything out
        packages = [package for package in wanted if _is_installable([package])]
    answer = _ask(*_INSTALL, "--print-uris", *packages)
    lines = re.findall(r"(?m)^(?:.* will be upgraded:(?:\n .*)+|\d+ upgraded|Need to get|After this).*", answer)
    return Plan(packages, "\n".join(lines))


def install(packages: Sequence[str]) -> None:
    """Install packages. Ctrl-C ends the download at once, but waits for dpkg.

    An interrupted dpkg would leave packages that enable and start their services at the user's next use of apt.
    """
    _run(*_INSTALL, "--download-only", *packages)
    with signals_deferred(), services_unchanged(Path("/")):
        _run(*_INSTALL, "--option=Dpkg::Options::=--force-confold", *packages, is_shielded=True)


def unpack(packages: Sequence[str], directory: Path) -> list[str]:
    """Unpack packages into `directory`, which needs no root. Return those that apt does not have."""
    offered = set(re.findall(r"(?m)^ *(\S+) \|.* Packages$", _ask("apt-cache", "madison", *packages)))
    directory.mkdir(exist_ok=True)
    if offered:
        _run("env", f"--chdir={directory}", "apt-get", "download", *sorted(offered))
    for file in directory.glob("*.deb"):
        _run("dpkg-deb", "--extract", str(file), str(directory))
        file.unlink()
    return [package for package in packages if package not in offered]


def add_system_user(name: str, home: str) -> None:
    """Create a user and a group that cannot log in."""
    _run("adduser", "--system", "--group", "--no-create-home", "--home", home, name)


@contextmanager
def services_unchanged(root: Path) -> Iterator[None]:
    """Keep the packages that are installed in this block from starting, stopping or enabling services."""
    policy, saved = root / "usr/sbin/policy-rc.d", root / "usr/sbin/policy-rc.d.before-spare"
    enabled = set(_boot_links(root).values())
    clusters = set(root.glob(_CLUSTERS))
    is_left_over = policy.exists() and policy.read_bytes() == _POLICY  # by a set-up that was killed
    if os.path.lexists(policy) and not is_left_over:
        policy.rename(saved)
    try:
        policy.write_bytes(_POLICY)
        policy.chmod(0o755)
        yield
    finally:
        for link, service in _boot_links(root).items():
            if service not in enabled:
                _disable(root, link)
        if enabled & {"postgresql", "system/postgresql.service"}:  # this service starts the clusters of all versions
            for file in set(root.glob(_CLUSTERS)) - clusters:
                file.write_text(re.sub(r"(?m)^auto$", "manual", file.read_text()))
        policy.unlink(missing_ok=True)
        if os.path.lexists(saved):
            saved.rename(policy)


@contextmanager
def signals_deferred() -> Iterator[None]:
    """Deliver a signal that would end this process only after the block."""
    received: list[int] = []

    def defer(number: int, _frame: object) -> None:
        received.append(number)
        if number == signal.SIGINT and sys.stderr.isatty():
            sys.stderr.write("\n[setup] stopping as soon as dpkg has finished, so that no service stays enabled\n")

    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
    handlers = {number: signal.signal(number, defer) for number in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        if received:
            signal.raise_signal(received[0])


def _boot_links(root: Path) -> dict[Path, str]:
    """Return each link that enables a service, with the service's name, which stays if an upgrade moves the link.

    `apt-get remove` keeps a package's links. They enable nothing, because it deletes the unit and makes the script
    non-executable, until the package is installed again.
    """
    links = {link: link.name[len("S01") :] for link in root.glob("etc/rc?.d/S[0-9][0-9]*") if os.access(link, os.X_OK)}
    for scope in _SCOPES:
        for link in (root / "etc/systemd" / scope).rglob("*"):
            if link.is_symlink() and (link.is_file() or _is_packaged(root, link)):
                links[link] = f"{scope}/{link.name}"
    return links


def _is_packaged(root: Path, link: Path) -> bool:
    """Return whether a package provides a unit with the name of the link's target."""
    return any((root / "lib/systemd" / scope / link.readlink().name).exists() for scope in _SCOPES)


def _disable(root: Path, link: Path) -> None:
    """Do what `update-rc.d disable` or `systemctl disable` does. Later upgrades of the package respect both."""
    if link.parent.match("rc?.d"):
        link.rename(link.with_name(f"K{link.name[1:]}"))
    elif _is_packaged(root, link):  # another program, such as snapd, may have enabled its own units meanwhile
        link.unlink()


def _is_installable(packages: Sequence[str]) -> bool:
    # Success is not enough: apt may substitute another package, such as Ubuntu's installer of a snap for chromium.
    return set(packages) <= set(re.findall(r"(?m)^Conf ([^\s:]+)", _ask(*_INSTALL, "--simulate", *packages)))


def _ask(*command: str) -> str:
    return subprocess.run(command, env=_ENVIRONMENT, capture_output=True, text=True, check=False).stdout


def _run(*command: str, is_shielded: bool = False) -> None:
    """Run a command with its output in `LOG`. A shielded command gets no signals from the terminal."""
    LOG.parent.mkdir(exist_ok=True)
    with LOG.open("a") as log:
        done = subprocess.run(
            command, env=_ENVIRONMENT, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=is_shielded
        )
    if done.returncode:
        sys.stderr.writelines(LOG.read_text(errors="replace").splitlines(keepends=True)[-10:])
        done.check_returncode()
