"""Checks that this machine has what a configuration needs: images, programs, disks, privileges and certificates."""

import os
import shlex
import shutil
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from replica_manager.admin.fault_model import fault_model
from replica_manager.config.findings import Finding, Report
from replica_manager.config.hints import command_hint
from replica_manager.config.loader import examine
from replica_manager.config.positions import KeyPath
from replica_manager.config.schema import Config, ServerSection
from replica_manager.config.value_rules import CERTIFICATE, KEY
from replica_manager.hypervisor.cpu_share import PRIORITY_IS_FINAL, can_raise_priority
from replica_manager.hypervisor.interface import DomainRefused
from replica_manager.hypervisor.lxc.cgroup_hierarchies import missing_controllers, read_hierarchies
from replica_manager.hypervisor.qemu.confinement import Privileges, choose_account, exposure, is_system_daemon
from replica_manager.intake.site_certificate import SiteCertificate
from replica_manager.system.abilities import Ability, how_to_get, lacking
from replica_manager.system.errors import CertificateUnusable
from replica_manager.system.manual import locate_pages
from replica_manager.system.mounts import mount_table

ImageProblem = Callable[[Config, ServerSection], tuple[str, str] | None]
"""Returns why a server's image cannot be used, with a hint, or `None` if the image is usable."""
_USER: KeyPath = ("hypervisor", "qemu_user")
_DRIVER: KeyPath = ("hypervisor", "driver")
_URI: KeyPath = ("hypervisor", "uri")


def check_environment(config: Config, report: Report, image_problem: ImageProblem | None) -> None:
    """Report everything that `config` needs and this machine lacks. Images are checked only with `image_problem`."""
    if image_problem is not None:
        _check_images(config, report, image_problem)
    _check_program(config, report)
    _check_commands(config, report)
    _check_tpms(config, report)
    _check_disks(config, report)
    _check_privileges(config, report)
    check_host(config, [server for server in config.server if is_here(config, server.host)], report)


def _check_images(config: Config, report: Report, image_problem: ImageProblem) -> None:
    reported: set[tuple[str, str]] = set()
    for index, server in enumerate(config.server):
        if not server.image or not is_here(config, server.host):
            continue
        problem = image_problem(config, server)
        if problem is not None and problem not in reported:
            reported.add(problem)
            own: KeyPath = ("server", index, "image")
            path = own if report.is_given(own) else ("service", "image")
            report.error(path, *problem, uses=(("hypervisor", "driver"),))
        problem = image_problem(config, replace(server, image=server.second_image)) if server.second_image else None
        if problem is not None and problem not in reported:
            reported.add(problem)
            report.error(("server", index, "second_image"), *problem, uses=(("hypervisor", "driver"),))


def _check_program(config: Config, report: Report) -> None:
    command = config.service.command
    if config.hypervisor.driver == "subprocess" and command and shutil.which(command[0]) is None:
        report.error(
            ("service", "command"), f"`{command[0]}` is not an executable program on this machine", _list_hint(command)
        )


def _list_hint(command: list[str]) -> str:
    return command_hint(command[0]) if len(command) == 1 and " " in command[0] and "/" not in command[0] else ""


def _check_commands(config: Config, report: Report) -> None:
    """Check the alarm and fencing commands. A cell starts without them, and a host with only a proxy never runs
    them.
    """
    alarm, fencing = config.alarm.command, config.cell.fencing
    if alarm and shutil.which(alarm[0]) is None:
        report.error(
            ("alarm", "command"), f"the alarm command `{alarm[0]}` is not an executable program", _list_hint(alarm)
        )
    if config.cell.witnesses or fencing in ("none", "local"):
        return
    with suppress(ValueError):  # The configuration rules report a command that cannot be parsed.
        name = next(iter(shlex.split(fencing)), "")
        if name and shutil.which(name) is None:
            message = f"the fencing command `{name}` is not an executable program"
            report.error(("cell", "fencing"), message, "fix the command, or use `local` or `none`")


def _check_tpms(config: Config, report: Report) -> None:
    """A host's TPM is not checked here. Its server must be able to start without it, and to cast plain votes."""
    if config.cell.has_tpms and not all(server.tpm for server in config.server):
        if shutil.which("swtpm") is None:
            report.error(("cell", "mode"), "on one machine, this mode needs `swtpm`", "run `apt-get install swtpm`")
        for key in ("state_dir", "runtime_dir"):
            if "," in getattr(config.cell, key):
                report.error(("cell", key), "`swtpm` cannot use a path with a comma", "choose another directory")


def _check_disks(config: Config, report: Report) -> None:
    """Warn if a server's two storage directories share a disk. Default directories are not checked."""
    for index, server in enumerate(config.server):
        path: KeyPath = ("server", index, "storage")
        if len(server.storage) != 2 or not report.is_given(path) or not is_here(config, server.host):
            continue
        first, second = (disk_of(Path(directory)) for directory in server.storage)
        if first == second:
            report.warning(
                path, "both storage directories are on the same disk, so one disk failure affects both domains"
            )


def _check_privileges(config: Config, report: Report) -> None:
    has_namespaces = config.cell.kind == "one-machine" and config.cell.network == "namespaces"
    if has_namespaces and (obstacle := lacking(Ability.NETWORKS)):
        report.warning(
            ("cell", "network"), obstacle.problem, f'{obstacle.remedy}, or set network = "loopback" in [cell]'
        )
    if config.hypervisor.driver == "lxc" and any(is_here(config, server.host) for server in config.server):
        _check_containers(report)
    is_sandboxed = config.hypervisor.driver == "subprocess" and config.service.image and not config.service.command
    if is_sandboxed and (obstacle := lacking(Ability.MOUNTS)):
        report.error(("service", "image"), f"{obstacle.problem}, which running an image needs", obstacle.remedy)
    if config.cell.state_disk_mib and (obstacle := lacking(Ability.MOUNTS)):
        report.error(("cell", "state_disk_mib"), obstacle.problem, f"{obstacle.remedy}, or remove `state_disk_mib`")


def _check_containers(report: Report) -> None:
    if obstacle := lacking(Ability.MOUNTS):
        report.error(
            _DRIVER, f"{obstacle.problem}, which containers need", f'{obstacle.remedy}, or set driver = "libvirt"'
        )
    missing = missing_controllers(read_hierarchies(mount_table()))
    if missing:
        report.error(
            _DRIVER,
            f"containers need control groups, but these are not mounted on this machine: {', '.join(missing)}",
            'mount them, or set driver = "libvirt"',
        )


def is_here(config: Config, host: str) -> bool:
    """Return whether `host` is this machine. Only names are compared; nothing is resolved."""
    return config.cell.kind == "one-machine" or host in ("localhost", "127.0.0.1", "::1", socket.gethostname())


def disk_of(directory: Path) -> int:
    """Return the device number of `directory`, or of its nearest existing ancestor."""
    while not os.path.exists(directory) and directory != directory.parent:
        directory = directory.parent
    return directory.stat().st_dev


def check_certificate(config: Config, report: Report) -> None:
    """Report an HTTPS certificate or key that cannot be used on this machine."""
    http = config.http
    if not http.tls_certificate or not http.tls_key:
        return
    if fault_model(config.cell).has_proxy and config.cell.kind == "hosts" and not os.path.exists(http.tls_key):
        return  # only the machines of the proxies have it
    try:
        SiteCertificate(Path(http.tls_certificate), Path(http.tls_key))
    except CertificateUnusable as error:
        report.error(
            CERTIFICATE if error.file == Path(http.tls_certificate) else KEY, str(error), locate_pages(error.hint)
        )


def check(path: Path, image_problem: ImageProblem | None = None) -> list[Finding]:
    """Return all errors and warnings for a configuration file on this machine, in line order.

    Args:
        image_problem: returns why an image cannot be used; if `None`, images are not checked.
    """
    config, report = examine(path)
    if not report.findings or report.positions:
        check_environment(config, report, image_problem)
        check_certificate(config, report)
    return report.in_file_order()


# -- confinement of QEMU, and CPU weights --------------------------------------------------------------------


def check_host(config: Config, servers: Sequence[ServerSection], report: Report) -> None:
    """Report problems for `servers`, which are the configured servers that run on this machine."""
    hypervisor = config.hypervisor
    uris = {server.uri or hypervisor.uri for server in servers} if hypervisor.driver == "libvirt" else set()
    is_embedded = bool(uris & {"", "qemu:///embed"})
    if is_embedded:
        _check_user(hypervisor.qemu_user, report)
    elif servers and report.is_given(_USER):
        hint = "libvirtd takes the user from its qemu.conf" if uris else ""
        report.warning(_USER, "has no effect without libvirt's embedded driver", hint, uses=(_DRIVER, _URI))
    if os.geteuid() != 0 and any(map(is_system_daemon, uris)):
        message = "only root can connect to the domain channels that a system libvirtd creates"
        report.error(_URI, message, "run as root, or remove `uri`")
    uses_nice = is_embedded or (bool(servers) and hypervisor.driver == "subprocess")
    for key in ("cpu_weight_background", "cpu_weight_recovery"):
        is_lowered = report.is_given(("hypervisor", key)) and getattr(hypervisor, key) < 1
        if uses_nice and is_lowered and not can_raise_priority():
            message = PRIORITY_IS_FINAL.replace("cpu_weight_background", key)
            report.warning(("hypervisor", key), message, f"{how_to_get('CAP_SYS_NICE')}, or set it to 1.0")


def _check_user(qemu_user: str, report: Report) -> None:
    privileges = Privileges.own()
    try:
        account, cause = choose_account(qemu_user, privileges)
    except DomainRefused as error:
        report.error(_USER, str(error).rstrip("."), 'or remove the key to get the default, "auto"', uses=(_DRIVER,))
        return
    if account is None:
        report.warning(_USER, exposure(privileges.uid, cause), uses=(_DRIVER,))
