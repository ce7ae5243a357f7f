"""Writes and reads the files of a recording."""

import io
import lzma
import tarfile
from pathlib import Path
from typing import Any

import msgspec

from agreement.changes import Batch, decode_batch
from replica_manager.core.cell.state import CellState
from tests.simulation.cell.options import CLIENT_TABLE_ENTRIES_MAX

RECORDED = Path(__file__).parent / "recorded"
VERSIONS = tuple(sorted(int(path.name.removeprefix("version-")) for path in RECORDED.glob("version-*")))
RELEASES = tuple(version for version in VERSIONS if version > 1)
"""The versions that were released; `record_release` has recorded their interfaces and stored files."""


def versions_with(name: str) -> list[int]:
    """Return the versions that have the file `name`. An earlier release lacks the feature, and so the file."""
    found = [version for version in VERSIONS if (RECORDED / f"version-{version}" / name).exists()]
    assert found, f"no version has {name}"
    assert found == list(range(found[0], VERSIONS[-1] + 1)), f"a later version lacks {name}"
    return found


def content(version: int, name: str) -> Any:
    """Return what one of the files of a version holds."""
    return msgspec.msgpack.decode(lzma.decompress((RECORDED / f"version-{version}" / f"{name}.xz").read_bytes()))


def new_state(recorded: dict[str, Any]) -> CellState:
    """Return the state with which one of the recorded orders begins."""
    return CellState(recorded["f"], CLIENT_TABLE_ENTRIES_MAX, determinism=recorded.get("determinism", "strict"))


def agreed_of(recorded: dict[str, Any]) -> list[Any]:
    """Return the entries and changes of one of the recorded orders."""
    batches: list[Batch] = [decode_batch(raw) for raw in recorded["order"]]
    return [batch.change or batch.entries[0] for batch in batches]


def is_contained(recorded: Any, today: Any) -> bool:
    """Whether `today` has every value of `recorded`; objects may have more keys."""
    if isinstance(recorded, dict):
        return all(key in today and is_contained(value, today[key]) for key, value in recorded.items())
    if isinstance(recorded, list):
        return len(recorded) == len(today) and all(map(is_contained, recorded, today, strict=False))
    return recorded == today


def unpack_program(version: int, directory: Path) -> Path:
    """Unpack the program of a version; return what has to be on the module search path."""
    metadata = directory / "spare-0.1.0.dist-info" / "METADATA"  # these programs read their version from it
    metadata.parent.mkdir(parents=True, exist_ok=True)
    metadata.write_text("Metadata-Version: 2.1\nName: spare\nVersion: 0.1.0\n")
    unpack_recorded(version, "program", directory)
    if version == 4:  # Its recording has only Python files, but it reads these two at import. No test runs them.
        for name in ("order.lua", "undo.lua"):
            (directory / "exec_wrapper/adapters/stores/redis" / name).touch()
    return directory


def unpack_recorded(version: int, name: str, directory: Path) -> Path:
    """Unpack one of the archives of a version into `directory`, and return that."""
    return unpack(RECORDED / f"version-{version}" / f"{name}.tar.xz", directory)


def unpack(path: Path, directory: Path) -> Path:
    """Unpack an archive of plain files into `directory`, and return that."""
    with tarfile.open(path) as archive:
        for member in archive.getmembers():
            file = archive.extractfile(member)
            assert file is not None, f"{member.name} is no file"
            (directory / member.name).parent.mkdir(parents=True, exist_ok=True)
            (directory / member.name).write_bytes(file.read())
    return directory


def archive_of(files: dict[str, bytes]) -> bytes:
    """Return a tar archive of plain files, given by name."""
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as archive:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
    return file.getvalue()


def packed(data: bytes) -> bytes:
    """Return `data`, compressed."""
    return lzma.compress(data, preset=9 | lzma.PRESET_EXTREME)
