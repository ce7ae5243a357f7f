"""What the setup of an image does with its Go programs."""

import hashlib
import logging
import os
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import replace

from exec_wrapper.adapters.container.server import listeners, unix_listeners
from exec_wrapper.adapters.container.tree import Tree
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.go.binary import Data, Unrecognized, mapped, release_of
from exec_wrapper.adapters.go.patching import check_release, is_patched, patch
from exec_wrapper.adapters.http import process_table
from exec_wrapper.adapters.shim import ELF_HEAD_BYTES, UNSUPPORTED, ignores_preloading
from exec_wrapper.protocol.description import Command, Description, GoProgram, Process
from exec_wrapper.protocol.image_interface import NOTES_LOGGER
from exec_wrapper.stores.files.selection import selections

_notes = logging.getLogger(NOTES_LOGGER)
_PROGRAM_BYTES_MIN = 1 << 19
"""Go's runtime alone is larger."""


def is_go(path: str) -> bool:
    """Return whether a file is a Go program for x86-64; False if it cannot be read."""
    with suppress(OSError), mapped(path) as data:
        return bool(release_of(data))
    return False


def obstacle(path: str) -> str:
    """Return why a program cannot serve requests, as the rest of a sentence about it. Empty if it can."""
    with suppress(OSError), mapped(path) as data:
        return obstacle_in(os.path.realpath(path), data)
    return ""


def obstacle_in(path: str, data: Data) -> str:
    """Like `obstacle`, given the program's content."""
    if not release_of(data):
        return UNSUPPORTED if ignores_preloading(path, bytes(data[:ELF_HEAD_BYTES])) else ""
    try:
        check_release(data)
    except Unrecognized as error:
        return str(error)
    return ""


def running_servers(process_ids: Collection[int], declared: Collection[int]) -> set[str]:
    """Return the usable Go programs of the processes that listen on a socket or are `declared`."""
    owners, sockets = {pid for found in listeners(process_ids).values() for pid in found}, unix_listeners()
    owners.update(pid for pid in process_ids if sockets.intersection(process_table.open_paths(pid).values()))
    paths = (os.path.realpath(f"/proc/{pid}/exe") for pid in (*owners, *declared))
    return {path for path in paths if is_go(path) and not obstacle(path)}


def prepare_programs(
    description: Description, servers: Collection[str], program_of: Callable[[Process | Command], str]
) -> Description:
    """Patch the Go programs that a supervisor will run, while none is running. Return the description that lists them.

    These are the `servers`, the programs that the description names, and all in a container.

    Raises:
        StartFailed: one of the first two kinds cannot be patched, or a server is not kept.
    """
    if servers and not description.keeps_server:
        raise StartFailed('a Go server is never idle by itself, so it cannot be replaceable; write server = "kept"')
    workers = (worker.command for worker in description.workers)
    named: list[Process | Command] = [*description.commands, *workers, *description.daemons]
    wanted = {*servers, *filter(is_go, (os.path.realpath(program_of(spec)) for spec in named))}
    container = description.container
    has_daemons = bool(description.daemons or (container and container.runs_daemons and container.lasting))
    if not (wanted or has_daemons or description.keeps_server):
        return description
    tree = Tree(container.root if container else "")
    programs: list[GoProgram] = []
    for path in sorted(filter(is_go, wanted.union(_large_programs(tree) if container else ()))):
        shown = tree.inner(path) if tree.contains(path) else path
        try:
            if any(store.holds(path) for store in selections(description)):
                raise Unrecognized("is a part of the state, which the build must not change; move it out of there")
            programs.append(replace(_patch_file(path, shown), is_server=path in servers))
        except Unrecognized as error:
            if path in wanted:
                raise StartFailed(f"the Go program {shown} {error}") from error
    for program in programs:
        digests = (program.path, program.release, program.original_digest[:12], program.digest[:12])
        _notes.warning("note: changed the generator in the image's copy of %s (%s), from SHA-256 %s to %s", *digests)
    return replace(description, go_programs=programs)


def _large_programs(tree: Tree) -> Iterator[str]:
    for _, entry in tree.files(skipped=[tree.resolve(inner) for inner in ("/proc", "/sys", "/dev")]):
        status = entry.stat(follow_symlinks=False)
        if entry.is_file(follow_symlinks=False) and status.st_mode & 0o111 and status.st_size >= _PROGRAM_BYTES_MIN:
            yield entry.path


def _patch_file(path: str, shown: str) -> GoProgram:
    """Replace a program with a patched copy. Patching it in place would also change its hard links."""
    with mapped(path) as data:
        if is_patched(data):
            raise Unrecognized("has been changed by an earlier build; use the original")
        changed, release, digest = patch(data), release_of(data), hashlib.sha256(data).hexdigest()
    status = os.stat(path)
    with tempfile.NamedTemporaryFile(dir=os.path.dirname(path), delete=False) as file:
        file.write(changed)
    os.chown(file.name, status.st_uid, status.st_gid)
    shutil.copystat(path, file.name)  # This includes its capabilities.
    os.replace(file.name, path)
    return GoProgram(shown, release, digest, hashlib.sha256(changed).hexdigest())
