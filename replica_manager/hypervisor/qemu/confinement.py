"""Chooses the user that a QEMU process of the embedded driver runs as, and confines the process.

libvirt starts QEMU as the server's user. QEMU opens its files, and then, before the guest's first instruction, chroots
into an empty directory and switches to an unprivileged user. That user needs no access to any file or directory.

Source: qemu(1), `-run-with`, `-sandbox`; QEMU, "Removed features"; capabilities(7); user_namespaces(7).
"""

import os
import pwd
import secrets
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from replica_manager.hypervisor.interface import DomainRefused

AUTO: Final = "auto"
"""The value of `qemu_user` that gives each virtual machine its own user id, if the host allows it."""

OWN_IDS: Final = range(0x7100_0000, 0x7200_0000)
"""The user ids for `AUTO`: above those of accounts, subordinate ids, systemd's containers and SPARE's containers."""
_NOBODY: Final = 65534
_NEEDED_CAPABILITIES: Final = {"CAP_SETGID": 6, "CAP_SETUID": 7, "CAP_SYS_CHROOT": 18}
_RUN_WITH_CHROOT_SINCE: Final = 8_001_000
_RUN_WITH_USER_SINCE: Final = 9_001_000
_SANDBOX: Final = "on,obsolete=deny,spawn=deny,resourcecontrol=deny"
"""libvirt's seccomp filter without `elevateprivileges=deny`, which would also forbid dropping privileges."""


@dataclass(frozen=True, slots=True)
class Account:
    """A user and its group."""

    uid: int
    gid: int


@dataclass(frozen=True, slots=True)
class Privileges:
    """The privileges of a process that determine whether it can confine its children."""

    uid: int
    capabilities: int
    user_ids: tuple[range, ...]
    """The user ids that are mapped in its user namespace."""
    group_ids: tuple[range, ...]

    @classmethod
    def own(cls) -> Privileges:
        """Return the privileges of this process."""
        capabilities = int(_status(os.getpid())["CapEff"], 16)
        return cls(os.geteuid(), capabilities, _mapped_ids("uid_map"), _mapped_ids("gid_map"))

    def obstacle(self, account: Account) -> str:
        """Return why a QEMU started by this process cannot switch to `account`, or an empty string if it can."""
        if self.uid != 0:
            return "the server does not run as root"
        missing = [name for name, bit in _NEEDED_CAPABILITIES.items() if not self.capabilities >> bit & 1]
        if missing:
            return f"the server lacks {', '.join(missing)}"
        has_user = any(account.uid in ids for ids in self.user_ids)
        if not has_user or not any(account.gid in ids for ids in self.group_ids):
            return f"the server's user namespace has no user {account.uid} with group {account.gid}"
        return ""


def choose_account(qemu_user: str, privileges: Privileges) -> tuple[Account | None, str]:
    """Return the account that QEMU should switch to, or None and the reason why it keeps the server's user.

    `qemu_user` is `AUTO`, or the name of a user. `privileges` are those of the server process.

    Raises:
        DomainRefused: the named user does not exist, or QEMU cannot switch to it.
    """
    if qemu_user == AUTO:
        # Use a separate id for each QEMU, because processes of the same user could signal each other.
        own = secrets.choice(OWN_IDS)
        for account in (Account(own, own), Account(_NOBODY, _NOBODY)):
            if not (obstacle := privileges.obstacle(account)):
                return account, ""
        return None, obstacle
    try:
        entry = pwd.getpwnam(qemu_user)
    except KeyError, ValueError:
        raise DomainRefused(f"QEMU cannot run as `{qemu_user}`: this machine has no such user.") from None
    if entry.pw_uid == privileges.uid:
        return None, f'the configuration sets qemu_user = "{qemu_user}"'
    account = Account(entry.pw_uid, entry.pw_gid)
    if obstacle := privileges.obstacle(account):
        raise DomainRefused(f"QEMU cannot run as `{qemu_user}`: {obstacle}.")
    return account, ""


def confining_arguments(account: Account | None, empty_directory: Path, qemu_version: int) -> list[str]:
    """Return QEMU's arguments for the seccomp filter and, given an `account`, for the chroot and the user switch.

    `qemu_version` is in libvirt's encoding, where 7.2.1 is 7_002_001.
    """
    if account is None:
        return ["-sandbox", f"{_SANDBOX},elevateprivileges=deny"]
    user, escaped = f"{account.uid}:{account.gid}", str(empty_directory).replace(",", ",,")
    has_chroot, has_user = qemu_version >= _RUN_WITH_CHROOT_SINCE, qemu_version >= _RUN_WITH_USER_SINCE
    return [
        *("-sandbox", _SANDBOX),
        *(("-run-with", f"chroot={escaped}") if has_chroot else ("-chroot", str(empty_directory))),
        *(("-run-with", f"user={user}") if has_user else ("-runas", user)),
    ]


def is_system_daemon(uri: str) -> bool:
    """Return whether `uri` refers to a privileged libvirtd, which confines QEMU according to its own qemu.conf."""
    parts = urlsplit(uri)
    return parts.scheme in ("qemu", "qemu+unix") and parts.path == "/system"


def exposure(uid: int, cause: str) -> str:
    """Return the warning for a QEMU that runs as root or as the server's user."""
    user = "root" if uid == 0 else "the server's user"
    return (
        f"QEMU runs as {user}, so a guest that escapes from it can access the keys, the log and the other domain: "
        f"{cause}"
    )


def user_of(pid: int) -> int | None:
    """Return the effective user id of a process, or None if it has exited."""
    try:
        return int(_status(pid)["Uid"].split()[1])
    except FileNotFoundError, ProcessLookupError:
        return None


def _status(pid: int) -> dict[str, str]:
    lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
    return {name: value for name, _, value in (line.partition(":") for line in lines)}


def _mapped_ids(file: str) -> tuple[range, ...]:
    try:
        rows = [line.split() for line in Path("/proc/self", file).read_text().splitlines()]
    except FileNotFoundError:  # a kernel without user namespaces
        return (range(2**32 - 1),)
    return tuple(range(int(first), int(first) + int(count)) for first, _, count in rows)
