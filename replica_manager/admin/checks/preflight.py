"""What a configuration needs from the machine it is checked on: images, disks, privileges."""

import os
import shlex
import shutil
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from replica_manager.admin.checks.host_rules import check_host
from replica_manager.config.findings import Finding, Report
from replica_manager.config.hints import command_hint
from replica_manager.config.http_rules import CERTIFICATE, KEY
from replica_manager.config.loader import examine
from replica_manager.config.positions import KeyPath
from replica_manager.config.schema import Config, ServerSection
from replica_manager.hypervisor.lxc.cgroup_hierarchies import MOUNT_TABLE, missing_controllers, read_hierarchies
from replica_manager.intake.site_certificate import SiteCertificate
from replica_manager.system.errors import CertificateUnusable

ImageProblem = Callable[[Config, ServerSection], tuple[str, str] | None]
"""Complete configuration and server → why its image cannot be used and what to do about it; `None`: it can."""


def check_environment(config: Config, report: Report, image_problem: ImageProblem | None) -> None:
    """Report what the complete configuration `config` lacks on this machine.

    Args:
        config: complete configuration.
        report: where findings go.
        image_problem: the image catalog; `None`: images are not looked for.
    """
    if image_problem is not None:
        _check_images(config, report, image_problem)
    _check_program(config, report)
    _check_commands(config, report)
    _check_disks(config, report)
    _check_privileges(config, report)
    check_host(config, [server for server in config.server if _is_here(config, server.host)], report)


def _check_images(config: Config, report: Report, image_problem: ImageProblem) -> None:
    told: set[tuple[str, str]] = set()
    for index, server in enumerate(config.server):
        if not server.image or not _is_here(config, server.host):
            continue
        problem = image_problem(config, server)
        if problem is not None and problem not in told:
            told.add(problem)
            own: KeyPath = ("server", index, "image")
            path = own if report.is_given(own) else ("service", "image")
            report.error(path, *problem, uses=(("hypervisor", "driver"),))


def _check_program(config: Config, report: Report) -> None:
    command = config.service.command
    if config.hypervisor.driver == "subprocess" and command and shutil.which(command[0]) is None:
        report.error(
            ("service", "command"), f"`{command[0]}` is not an executable program on this machine", _list_hint(command)
        )


def _list_hint(command: list[str]) -> str:
    return command_hint(command[0]) if len(command) == 1 and " " in command[0] and "/" not in command[0] else ""


def _check_commands(config: Config, report: Report) -> None:
    """Programs that are called when something has happened.  Not needed to start, nor where only a proxy runs."""
    alarm, fencing = config.alarm.command, config.cell.fencing
    if alarm and shutil.which(alarm[0]) is None:
        report.error(
            ("alarm", "command"), f"the alarm command `{alarm[0]}` is not an executable program", _list_hint(alarm)
        )
    if config.cell.witnesses or fencing in ("none", "local"):
        return
    with suppress(ValueError):  # which is reported as such
        name = next(iter(shlex.split(fencing)), "")
        if name and shutil.which(name) is None:
            message = f"the fencing command `{name}` is not an executable program"
            report.error(("cell", "fencing"), message, "or `local`, `none`")


def _check_disks(config: Config, report: Report) -> None:
    """Two storage directories on one disk are one fault; only where the operator chose them."""
    for index, server in enumerate(config.server):
        path: KeyPath = ("server", index, "storage")
        if len(server.storage) != 2 or not report.is_given(path) or not _is_here(config, server.host):
            continue
        first, second = (disk_of(Path(directory)) for directory in server.storage)
        if first == second:
            report.warning(path, "both storage directories are on the same disk: it fails with both domains")


def _check_privileges(config: Config, report: Report) -> None:
    if config.cell.kind == "one-machine" and config.cell.network == "namespaces" and os.geteuid() != 0:
        report.warning(
            ("cell", "network"),
            "network namespaces need root",
            'run as root, or say network = "loopback" in [cell]',
        )
    if config.hypervisor.driver == "lxc" and any(_is_here(config, server.host) for server in config.server):
        _check_containers(report)
    is_sandboxed = config.hypervisor.driver == "subprocess" and config.service.image and not config.service.command
    if is_sandboxed and os.geteuid() != 0:
        report.error(("service", "image"), "child processes need root to run an image", "run as root")
    if config.cell.state_disk_mib and os.geteuid() != 0:
        report.error(("cell", "state_disk_mib"), "mounting disks needs root", "run as root, or leave it out")


def _check_containers(report: Report) -> None:
    driver: KeyPath = ("hypervisor", "driver")
    if os.geteuid() != 0:
        report.error(driver, "containers need root", 'run as root, or say driver = "libvirt"')
    missing = missing_controllers(read_hierarchies(MOUNT_TABLE.read_text()))
    if missing:
        report.error(
            driver,
            f"containers need control groups, and this machine mounts no {', '.join(missing)}",
            'mount them, or say driver = "libvirt"',
        )


def _is_here(config: Config, host: str) -> bool:
    """Say whether `host` is this machine, as far as names tell."""
    return config.cell.kind == "one-machine" or host in ("localhost", "127.0.0.1", "::1", socket.gethostname())


def disk_of(directory: Path) -> int:
    """Return the device of `directory`, or of the nearest directory above that exists."""
    while not os.path.exists(directory) and directory != directory.parent:
        directory = directory.parent
    return directory.stat().st_dev


def check_certificate(config: Config, report: Report) -> None:
    """Report a certificate that cannot be used on this machine."""
    http = config.http
    if not http.tls_certificate or not http.tls_key:
        return
    try:
        SiteCertificate(Path(http.tls_certificate), Path(http.tls_key))
    except CertificateUnusable as error:
        report.error(CERTIFICATE if error.file == Path(http.tls_certificate) else KEY, str(error), error.hint)


def check(path: Path, image_problem: ImageProblem | None = None) -> list[Finding]:
    """Return everything that is wrong or doubtful with the file `path` on this machine, in the order of its lines.

    Args:
        path: the file.
        image_problem: says why an image cannot be used; `None`: images are not looked for.
    """
    config, report = examine(path)
    if not report.findings or report.positions:
        check_environment(config, report, image_problem)
        check_certificate(config, report)
    return report.in_file_order()
