"""Keeps the processes of a container in its tree, although they may run as the real root user during a build.

    way out                               what closes it
    a second chroot, a mount, a device    the capabilities for them are dropped
    a new user namespace                  the kernel refuses one in a chroot
    /proc/PID/root or ptrace              each process of the guest has a capability that the container lacks
    a set-user-ID file for a database     the processes of the guest cannot gain privileges
    /proc/sys, the hooks, the shim        read-only mounts; see `view`

All functions run between fork and exec.

Source: capabilities(7); ptrace(2), "Ptrace access mode checking"; seccomp(2).
"""

import ctypes
import errno
import os
import struct
from collections.abc import Iterable

from exec_wrapper.adapters.container.tree import Account

_KEPT = {
    "CHOWN": 0,
    "DAC_OVERRIDE": 1,
    "FOWNER": 3,
    "FSETID": 4,
    "KILL": 5,
    "SETGID": 6,
    "SETUID": 7,
    "SETPCAP": 8,
    "NET_BIND_SERVICE": 10,
    "AUDIT_WRITE": 29,
}
"""The capabilities that a container keeps: those of Docker, without MKNOD, NET_RAW, SETFCAP and SYS_CHROOT."""
_CAP_LEASE = 28
_PR_SET_KEEPCAPS, _PR_CAPBSET_DROP, _PR_SET_NO_NEW_PRIVS, _PR_CAP_AMBIENT = 8, 24, 38, 47
_PR_CAP_AMBIENT_RAISE = 2
_CAPABILITY_VERSION = 0x20080522
_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER = 22, 2
_LOAD, _JUMP_IF_EQUAL, _JUMP_IF_AT_LEAST, _RETURN = 0x20, 0x15, 0x35, 0x06
_NUMBER_OFFSET, _ARCHITECTURE_OFFSET = 0, 4
_AMD64, _FIRST_X32_CALL = 0xC000003E, 0x40000000
_ALLOW, _FAIL = 0x7FFF0000, 0x50000
_RECEIVING_CALLS = {"recvmsg": 47, "recvmmsg": 299, "seccomp": 317, "io_uring_setup": 425, "pidfd_getfd": 438}
_ASYNCHRONOUS_CALLS = {"io_setup": 206, "io_uring_setup": 425}

_libc = ctypes.CDLL(None, use_errno=True)
_prctl, _capget, _capset = _libc.prctl, _libc.capget, _libc.capset
_prctl.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]


def enter_tree(root: str, account: Account, directory: str) -> None:
    """Become a process of the container. The capabilities end with the exec, which also closes our descriptors."""
    os.chroot(root)
    os.chdir("/")
    os.chdir(directory)
    os.getcwd()  # Fails if a link into /proc has led out of the tree.
    for capability in set(range(64)).difference(_KEPT.values()):
        if _prctl(_PR_CAPBSET_DROP, capability, 0, 0, 0) and ctypes.get_errno() != errno.EINVAL:
            _check(-1)
    _set_inheritable(0)
    become(account)


def stay_out_of_reach(account: Account) -> None:
    """Become a process of the guest that the container cannot inspect, even after it has taken the same user id."""
    _check(_prctl(_PR_SET_KEEPCAPS, 1, 0, 0, 0))
    become(account)
    _set_inheritable(1 << _CAP_LEASE)
    _check(_prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE, _CAP_LEASE, 0, 0))
    _check(_prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))


def refuse_descriptors() -> None:
    """Let the system calls fail through which a process can get a descriptor from another one."""
    _refuse_calls(_RECEIVING_CALLS.values(), foreign=_FAIL | errno.ENOSYS)


def refuse_unseen_writes() -> None:
    """Let asynchronous I/O fail, since no store would notice its writes. Libraries fall back to ordinary calls."""
    if os.geteuid():
        _check(_prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
    _refuse_calls(_ASYNCHRONOUS_CALLS.values(), foreign=_ALLOW)


def _refuse_calls(numbers: Iterable[int], foreign: int) -> None:
    """`foreign` is the result for all calls of another architecture."""
    # A seccomp filter. Each instruction is (operation, skipped if true, skipped if false, value).
    refuse = (_RETURN, 0, 0, _FAIL | errno.ENOSYS)
    program = [(_LOAD, 0, 0, _ARCHITECTURE_OFFSET), (_JUMP_IF_EQUAL, 1, 0, _AMD64), (_RETURN, 0, 0, foreign)]
    program += [(_LOAD, 0, 0, _NUMBER_OFFSET), (_JUMP_IF_AT_LEAST, 0, 1, _FIRST_X32_CALL), refuse]
    for number in numbers:
        program += [(_JUMP_IF_EQUAL, 0, 1, number), refuse]
    program.append((_RETURN, 0, 0, _ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    header = ctypes.create_string_buffer(struct.pack("HP", len(program), ctypes.addressof(code)))
    _check(_prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(header), 0, 0))


def become(account: Account) -> None:
    """Take the user and the groups of an account."""
    os.setgroups(account.groups)
    os.setgid(account.group_id)
    os.setuid(account.user_id)


def _set_inheritable(mask: int) -> None:
    header, sets = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0), (ctypes.c_uint32 * 6)()
    _check(_capget(header, sets))
    sets[2], sets[5] = mask, 0  # The low and the high half of the inheritable set.
    _check(_capset(header, sets))


def _check(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
