"""A guest's Python libraries: wheels pinned by hash, fetched with pip, and unpacked without running their code."""

import os
import re
import sys
import zipfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from importlib.metadata import PathDistribution
from pathlib import Path, PurePosixPath
from typing import Final

from images.child_process import run
from images.errors import BuildFailed
from images.manifest import file_digest
from images.markers import for_guest
from images.overlay import WHEELS_ROOT, OverlayFile
from images.progress import ProgressLog

GUEST_PYTHON: Final = {"bookworm": "3.11", "trixie": "3.13"}
"""Version of `python3` in each Debian release."""
_PLATFORMS: Final = ("manylinux2014_x86_64", "manylinux_2_17_x86_64", "manylinux_2_28_x86_64")
_GLIBC_MINOR: Final = {"bookworm": 36, "trixie": 41}
"""Wheels for a C library up to this version are accepted too, but `_PLATFORMS` are preferred."""
_SCRIPT: Final = (
    "#!/usr/bin/python3\nimport pkgutil, sys\nif __name__ == '__main__':\n    sys.exit(pkgutil.resolve_name({!r})())\n"
)
_LIBRARY_SCHEMES: Final = ("purelib", "platlib")


@dataclass(frozen=True, slots=True)
class Wheels:
    """The wheels of one image."""

    digests: Mapping[str, str]
    """SHA-256 by file name."""
    files: tuple[OverlayFile, ...]


NO_WHEELS: Final = Wheels({}, ())


def fetch_wheels(requirements: bytes, release: str, directory: Path, log: Path, progress: ProgressLog) -> Wheels:
    """Download the wheels that `requirements` pins, from the index that this machine's pip is configured for.

    Args:
        requirements: a requirements file with a hash for every wheel, including dependencies.
        release: the guest's Debian release, which determines the Python version.
        directory: an empty directory that receives the wheels.
        log: receives pip's output.
        progress: shows pip's output.

    Raises:
        BuildFailed: a wheel cannot be downloaded, or its hash does not match.
    """
    requirements_file = directory / "requirements.txt"
    requirements_file.write_bytes(for_guest(requirements, release))
    others = (f"manylinux_2_{minor}_x86_64" for minor in range(_GLIBC_MINOR[release], 17, -1))
    platforms = [option for platform in dict.fromkeys((*_PLATFORMS, *others)) for option in ("--platform", platform)]
    command = [
        *(sys.executable, "-m", "pip", "download", "--no-input", "--progress-bar", "off"),
        *("--require-hashes", "--no-deps", "--only-binary", ":all:", "--implementation", "cp"),
        *("--python-version", GUEST_PYTHON[release], *platforms),
        *("--dest", str(directory), "--requirement", str(requirements_file)),
    ]
    try:
        run(command, progress, log, {**os.environ, "PIP_DISABLE_PIP_VERSION_CHECK": "1"})
    except BuildFailed as error:
        if "hash" not in str(error).lower():
            raise
        hint = (
            f"The file needs the hashes of the wheels for Python {GUEST_PYTHON[release]} on x86-64; "
            f"`pip-compile --generate-hashes` lists all of them. The package is named in {log}."
        )
        raise BuildFailed(str(error), hint) from error
    wheels = sorted(directory.glob("*.whl"))
    files = tuple(file for wheel in wheels for file in unpack_wheel(wheel))
    return Wheels({wheel.name: file_digest(wheel) for wheel in wheels}, files)


def unpack_wheel(wheel: Path) -> Iterator[OverlayFile]:
    """Yield the library files of a wheel with their paths in the guest, and a program for each console script.

    Source: PEP 427, "Installing a wheel".

    Raises:
        BuildFailed: the file is not a wheel, or one of its paths points outside the library directory.
    """
    try:
        with zipfile.ZipFile(wheel) as archive:
            for member in archive.infolist():
                path = _library_path(PurePosixPath(member.filename))
                if member.is_dir() or path is None:
                    continue
                if path.is_absolute() or ".." in path.parts:
                    raise BuildFailed(
                        f"The wheel {wheel.name} contains the unsafe path {member.filename!r}.", "Do not use it."
                    )
                yield OverlayFile(f"{WHEELS_ROOT}/{path}", archive.read(member))
                if path.match("*.dist-info/entry_points.txt") and len(path.parts) == 2:
                    yield from _console_scripts(zipfile.Path(archive, f"{path.parent}/"))
    except zipfile.BadZipFile as error:
        raise BuildFailed(f"{wheel.name} is not a valid wheel: {error}.", "Check the requirements file.") from error


def _console_scripts(metadata: zipfile.Path) -> Iterator[OverlayFile]:
    for entry in PathDistribution(metadata).entry_points.select(group="console_scripts"):
        if re.fullmatch(r"\w[\w.+-]*", entry.name):
            script = _SCRIPT.format(entry.value.partition("[")[0].replace(" ", ""))
            yield OverlayFile(f"/usr/local/bin/{entry.name}", script.encode(), 0o755)


def _library_path(path: PurePosixPath) -> PurePosixPath | None:
    if not path.parts or not path.parts[0].endswith(".data"):
        return path
    if len(path.parts) > 2 and path.parts[1] in _LIBRARY_SCHEMES:
        return PurePosixPath(*path.parts[2:])
    return None
