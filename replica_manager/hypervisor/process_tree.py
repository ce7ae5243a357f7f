"""Finds a process and its descendants, stops them, and sums their resource usage."""

import contextlib
import fcntl
import os
import signal
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

import psutil

from replica_manager.hypervisor.domain_process import ProcessUsage, parent_of, process_usage

CALLS_PER_SIZE: Final = 10
"""`ProcessTable.usages` measures a process's memory only once in this many calls."""

Children = Mapping[int, Sequence[int]]


class ProcessTable:
    """Caches the parent of every process, so that repeated calls read only new and orphaned processes."""

    def __init__(self) -> None:
        self._parents: dict[int, int] = {}
        self._sizes: dict[int, int] = {}
        self._call_count = 0

    def children(self) -> Children:
        """Return the children of every process of this machine."""
        present = set(psutil.pids())
        parents = {pid: parent for pid, parent in self._parents.items() if pid in present and parent in present}
        for pid in present - parents.keys():
            with contextlib.suppress(PermissionError):  # With hidepid=1, other users' processes are unreadable.
                if (parent := parent_of(pid)) is not None:
                    parents[pid] = parent
        self._parents = parents
        children = defaultdict(list)
        for pid, parent in parents.items():
            children[parent].append(pid)
        return dict(children)

    def usages(self, leaders: Iterable[int]) -> dict[int, ProcessUsage | None]:
        """Return the `tree_usage` of each of `leaders`. Blocks for about a millisecond per process.

        Most of that is the memory size, for which the kernel walks all pages. It is therefore reused for some calls.
        """
        self._call_count += 1
        if self._call_count % CALLS_PER_SIZE == 0:
            self._sizes = {}
        children = self.children()
        return {pid: tree_usage(pid, children, self._sizes) for pid in leaders}


def read_children() -> Children:
    """Return the children of every process of this machine."""
    return ProcessTable().children()


def tree_of(pid: int, children: Children) -> list[int]:
    """Return `pid` and its descendants, parents first."""
    tree = [pid]
    for member in tree:
        tree.extend(child for child in children.get(member, ()) if child not in tree)
    return tree


def signal_all(pids: Iterable[int], number: signal.Signals) -> None:
    """Send a signal to those of `pids` that still exist."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def stop_tree(pid: int) -> list[int]:
    """Send SIGSTOP to `pid` and its descendants, including ones forked meanwhile. Return them, parents first."""
    stopped: list[int] = []
    while new := [member for member in tree_of(pid, read_children()) if member not in stopped]:
        signal_all(new, signal.SIGSTOP)
        stopped += new
    return stopped


def has_ended(pid: int) -> bool:
    """Return whether a process is gone or is a zombie."""
    usage = process_usage(pid)
    return usage is None or usage.state == psutil.STATUS_ZOMBIE


def tree_usage(pid: int, children: Children, sizes: dict[int, int] | None = None) -> ProcessUsage | None:
    """Return the total usage of `pid` and its live descendants, with the state of `pid`. None if it does not exist.

    The processes share much of their memory, so each one counts with its proportional set size (PSS). `sizes`
    caches these by process.
    """
    leader = process_usage(pid)
    if leader is None or pid not in children:
        return leader
    usages = {member: usage for member in tree_of(pid, children) if (usage := process_usage(member)) is not None}
    sizes = {} if sizes is None else sizes
    sizes.update({member: _proportional_bytes(member) for member in usages.keys() - sizes.keys()})
    return replace(
        leader,
        cpu_seconds=sum(usage.cpu_seconds for usage in usages.values()),
        memory_bytes=sum(sizes[member] or usage.memory_bytes for member, usage in usages.items()),
        written_bytes=sum(usage.written_bytes or 0 for usage in usages.values()),
    )


def _proportional_bytes(pid: int) -> int:
    try:
        return int(psutil.Process(pid).memory_full_info().pss)
    except psutil.Error:
        return 0


def tie_group_to_pipe(group: int) -> tuple[int, int]:
    """Return both ends of a pipe. When either is closed, even by this process's death, the kernel kills the group.

    Unlike a parent-death signal, this also reaches grandchildren. Source: fcntl(2), "Managing signals".
    """
    ends = os.pipe()
    for end in ends:
        fcntl.fcntl(end, fcntl.F_SETOWN, -group)
        fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)
    return ends
