"""What a process does with a signal, and how it is sent one. Source: proc_pid_status(5)."""

import ctypes
import os
from contextlib import suppress
from pathlib import Path

_SYS_TGKILL = 234


def handles(process_id: int, number: int) -> bool:
    """Return whether a process catches a signal, or blocks it in order to wait for it."""
    status = _status(process_id)
    return _has_signal(status, "SigCgt", number) or _has_signal(status, "SigBlk", number)


def ignores(process_id: int, number: int) -> bool:
    """Return whether a process has asked the kernel to discard a signal."""
    return _has_signal(_status(process_id), "SigIgn", number)


def inner_id(process_id: int) -> int:
    """Return the id of a process in its own namespace, which is equal on all replicas. 0 if it is gone."""
    return int(_status(process_id).partition("\nNSpid:")[2].partition("\n")[0].rpartition("\t")[2] or 0)


def signal_first_thread(process_id: int, number: int) -> None:
    """Signal a process's main thread, as Linux prefers. While that waits for its turn, kill(2) would pick another."""
    status = _status(process_id)
    if _has_signal(status, "SigBlk", number) or "\nState:\tZ" in status:
        with suppress(ProcessLookupError):
            os.kill(process_id, number)
    elif status:
        ctypes.CDLL(None).syscall(_SYS_TGKILL, process_id, process_id, int(number))


def _status(process_id: int) -> str:
    """Return an empty text if the process is gone."""
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{process_id}/status").read_text(errors="replace")
    return ""


def _has_signal(status: str, mask: str, number: int) -> bool:
    return bool(status and int(status.partition(f"\n{mask}:")[2].split()[0], 16) >> (number - 1) & 1)
