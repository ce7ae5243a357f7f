"""Program images: the code that a cell of child processes runs, with one directory per version.

Such a cell boots nothing, but its service is upgraded like one in virtual machines. A program image has a name and a
digest that depends only on its files, it is verified before it runs, and several versions can coexist. Its directory is
named `NAME-DIGEST`, as in the catalog of virtual machine images.
"""

import os
import re
import shutil
import stat
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from images.errors import ImageCorrupt, ImageRefused, ImageUnknown
from images.manifest import DIGEST_CHARACTERS, KERNEL_FILE, file_digest, read_manifest, stored_image_name

NAME_PATTERN = re.compile(r"[a-z][a-z0-9+-]{0,63}")
FILES_MAX = 10_000
"""A larger directory was probably chosen by mistake, such as a home directory."""
_LEFT_OUT = "__pycache__"
"""Python creates this cache next to the code that it runs; it is not part of the program."""


@dataclass(frozen=True, slots=True)
class Program:
    """One version of a program."""

    name: str
    digest: str
    """SHA-256 over the names, executable bits and contents of its files, in hexadecimal."""
    directory: Path

    @property
    def image_id(self) -> str:
        """`NAME-DIGEST`."""
        return f"{self.name}-{self.digest[:DIGEST_CHARACTERS]}"


def add_program(catalog: Path, name: str, source: Path) -> Program:
    """Copy `source` into the catalog unless that version is present, and make it the newest image of its name.

    Raises:
        ImageRefused: the name is invalid, or the directory cannot be used as a program image.
    """
    if not NAME_PATTERN.fullmatch(name):
        raise ImageRefused(f"{name!r} is not a valid image name.", "Use a-z, 0-9, + and -.")
    digest = program_digest(source)
    program = Program(name, digest, catalog / f"{name}-{digest[:DIGEST_CHARACTERS]}")
    if program.directory.exists():
        os.utime(program.directory)
        return program
    building = catalog / f".adding-{program.image_id}-{os.getpid()}"
    try:
        shutil.copytree(source, building, symlinks=True, ignore=shutil.ignore_patterns(_LEFT_OUT))
        os.utime(building)
        if program_digest(building) != digest:
            raise ImageRefused(f"{source} changed while it was being copied.", "Add it again.")
        building.rename(program.directory)
    finally:
        shutil.rmtree(building, ignore_errors=True)
    return program


def resolve_program(catalog: Path, wanted: str) -> Program:
    """Find a program image by `NAME-DIGEST`, or as the newest one of a name.

    Raises:
        ImageUnknown: no image matches.
    """
    # Both sides are normalized: an operator chooses the names of program images, and may have used either spelling.
    stored = stored_image_name(wanted)
    for program in _entries(catalog):
        if stored in (stored_image_name(program.name), stored_image_name(program.image_id)):
            return program
    hint = f"Add it: spare image add {wanted} DIRECTORY"
    raise ImageUnknown(f"The catalog {catalog} has no program image {wanted!r}.", hint)


def list_programs(catalog: Path) -> list[Program]:
    """Return the program images, sorted by name and then newest first."""
    programs = [program for program in _entries(catalog) if not _is_built(program.directory)]
    return sorted(programs, key=lambda program: program.name)


def _is_built(directory: Path) -> bool:
    """Return whether this is a built image, even a damaged one. A program may have a `manifest.json` of its own."""
    try:
        read_manifest(directory)
    except ImageCorrupt, FileNotFoundError:
        return (directory / KERNEL_FILE).exists()
    return True


def _entries(catalog: Path) -> list[Program]:
    """Return the directories that are named `NAME-DIGEST`, newest first."""
    found = []
    for directory in catalog.iterdir() if catalog.is_dir() else ():
        name, _, digits = directory.name.rpartition("-")
        if NAME_PATTERN.fullmatch(name) and re.fullmatch(f"[0-9a-f]{{{DIGEST_CHARACTERS}}}", digits):
            with suppress(FileNotFoundError):  # Another process has just removed it.
                if stat.S_ISDIR((status := directory.stat()).st_mode):
                    found.append((status.st_mtime_ns, directory, Program(name, digits, directory)))
    return [program for _, _, program in sorted(found, reverse=True)]


def verify_program(program: Program) -> None:
    """Check the files against the digest in the directory's name. Call this before running them.

    Raises:
        ImageCorrupt: the files have changed.
    """
    found = program_digest(program.directory)
    if not found.startswith(program.digest):
        words = f"The program image {program.image_id} has changed: its digest is {found[:DIGEST_CHARACTERS]}."
        raise ImageCorrupt(words, f"Remove {program.directory} and add it again.")


def program_digest(directory: Path) -> str:
    """Return a digest over the names, executable bits and contents of all files.

    Raises:
        ImageRefused: `directory` is not a directory, is empty, has too many files, or contains a special file or link.
    """
    if not directory.is_dir():
        raise ImageRefused(f"{directory} is not a directory.")
    digest, count = sha256(), 0
    for path in sorted(directory.rglob("*")):
        name = path.relative_to(directory)
        if _LEFT_OUT in name.parts:
            continue
        if path.is_dir() and not path.is_symlink():
            if not os.access(path, os.R_OK):  # `rglob` skips it, but a program could still open its files.
                raise ImageRefused(f"The directory {path} cannot be read.")
            continue
        count += 1
        if count > FILES_MAX:
            raise ImageRefused(f"{directory} has more than {FILES_MAX} files.")
        if not stat.S_ISREG(path.lstat().st_mode):
            raise ImageRefused(f"{path} is not a regular file.", "Links and devices cannot be part of a program image.")
        is_executable = bool(path.lstat().st_mode & stat.S_IXUSR)
        for word in (str(name), "x" if is_executable else "-", file_digest(path)):
            encoded = word.encode()
            digest.update(len(encoded).to_bytes(4, "big") + encoded)
    if not count:
        raise ImageRefused(f"{directory} has no files.")
    return digest.hexdigest()
