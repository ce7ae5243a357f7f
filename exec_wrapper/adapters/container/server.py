"""Finds out what a container's entry point has started. The *server* is the program that has bound the HTTP port."""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from exec_wrapper.adapters.container.tree import Account
from exec_wrapper.adapters.http import process_table

_LISTENING, _ACCEPTS = "0A", 0x10000  # A TCP state in /proc/net/tcp, and a flag in /proc/net/unix.


class Launch(NamedTuple):
    """How the server was started, after the entry point had done its work."""

    process_id: int
    account: Account
    program: str
    directory: str
    command: list[str]
    environment: dict[str, str]

    @property
    def digest(self) -> int:
        """Identifies the command line, as `record_launch` in preload/container.c does."""
        return digest_of(*self.command)

    @property
    def traits(self) -> set[str]:
        """Its directory and variables, in which it may differ from another launch of the same command line."""
        return {self.directory, *("{}={}".format(*item) for item in self.environment.items())}


def digest_of(*words: str) -> int:
    """Return the shim's digest of some words."""
    digest = 0
    for byte in b"".join(os.fsencode(word) + b"\0" for word in words):
        digest = (digest * 1099511628211 + byte) % 2**64
    return digest


def parse_launch(record: bytes) -> Launch | None:
    """Parse what `record_launch` in preload/container.c has written. Return None if it is incomplete."""
    try:
        numbers, program, directory, *rest, end = os.fsdecode(record).split("\0")
        process_id, argument_count, user_id, group_id, *groups = map(int, numbers.split())
    except ValueError:
        return None
    environment = dict(variable.partition("=")[::2] for variable in rest[argument_count:])
    account = Account(user_id, group_id, groups, "/")
    return Launch(process_id, account, program, directory, rest[:argument_count], environment) if end == "." else None


def companions(server_id: int, tag: int) -> list[str]:
    """Return the names of the application's processes that are neither above nor below the server."""
    found = process_table.inspect_all(process_table.tagged(tag))
    for pid in process_table.descendants(server_id):
        found.pop(pid, None)
    while server_id in found:  # Remove the server and its ancestors.
        server_id = found.pop(server_id).parent
    return sorted({info.name for info in found.values()})


def listeners(process_ids: Collection[int]) -> dict[int, set[int]]:
    """Return those of the processes that listen on each TCP port."""
    ports = {}
    for table in ("tcp", "tcp6"):
        with suppress(FileNotFoundError):
            for fields in map(str.split, Path("/proc/thread-self/net", table).read_text(encoding="ascii").splitlines()):
                if fields[3] == _LISTENING:
                    ports[f"socket:[{fields[9]}]"] = int(fields[1].rpartition(":")[2], 16)
    found: dict[int, set[int]] = {}
    for process_id in process_ids:
        for target in ports.keys() & process_table.open_paths(process_id).values():
            found.setdefault(ports[target], set()).add(process_id)
    return found


def unix_listeners() -> set[str]:
    """Return the Unix sockets that accept connections, as the links in /proc name them."""
    rows = map(str.split, Path("/proc/thread-self/net/unix").read_text(errors="replace").splitlines()[1:])
    return {f"socket:[{row[6]}]" for row in rows if len(row) > 6 and row[3] == f"{_ACCEPTS:08X}"}
