"""Checks that this machine can confine QEMU and set CPU weights as the configuration requires."""

import os
from collections.abc import Sequence

from replica_manager.config.findings import Report
from replica_manager.config.positions import KeyPath
from replica_manager.config.schema import Config, ServerSection
from replica_manager.hypervisor.cpu_share import PRIORITY_IS_FINAL, can_raise_priority
from replica_manager.hypervisor.interface import DomainRefused
from replica_manager.hypervisor.qemu.confinement import Privileges, choose_account, exposure, is_system_daemon

_USER: KeyPath = ("hypervisor", "qemu_user")
_DRIVER: KeyPath = ("hypervisor", "driver")
_URI: KeyPath = ("hypervisor", "uri")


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
    if uses_nice and hypervisor.cpu_weight_background < 1 and not can_raise_priority():
        report.warning(("hypervisor", "cpu_weight_background"), PRIORITY_IS_FINAL, "run as root, or set it to 1.0")


def _check_user(qemu_user: str, report: Report) -> None:
    privileges = Privileges.own()
    try:
        account, cause = choose_account(qemu_user, privileges)
    except DomainRefused as error:
        report.error(_USER, str(error).rstrip("."), 'or remove the key to get the default, "auto"', uses=(_DRIVER,))
        return
    if account is None:
        report.warning(_USER, exposure(privileges.uid, cause), uses=(_DRIVER,))
