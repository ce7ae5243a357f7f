"""The journals and backups that the stores of a release wrote load whole; `stored_stores` lists them."""

import json
import shutil
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from exec_wrapper.stores.service_state import ServiceState
from replica_manager.records.state_files.state_disk import OpenStateFile
from tests.upgrade.recordings import RELEASES, unpack_recorded, versions_with
from tests.upgrade.stored_stores import CASES, PART_BYTES, content_of, empty_subject


def marks_of(version: int, name: str) -> list[pytest.MarkDecorator]:
    if name == "files":
        return [pytest.mark.needs("root")]  # the recorded files have owners
    is_main_case = version == RELEASES[-1] and name == CASES[name].kind
    return [pytest.mark.db] if is_main_case else [pytest.mark.db, pytest.mark.long]


pytestmark = pytest.mark.parametrize(
    ("version", "name"),
    [
        pytest.param(version, name, marks=marks_of(version, name))
        for version in versions_with("stores.tar.xz")
        for name, case in CASES.items()
        if version >= case.since
    ],
)


@pytest.fixture
def recorded(version: int, name: str, tmp_path: Path) -> Path:
    return unpack_recorded(version, "stores", tmp_path / "recorded") / name


def read_backup(recorded: Path) -> tuple[int, list[bytes]]:
    """Return the snapshot position and the parts."""
    with OpenStateFile(recorded / "backup.state") as source:
        file = source.verify()
        return file.head.point, [file.part(index) for index in range(file.part_count)]


def test_the_journal_gives_every_write(name: str, recorded: Path, tmp_path: Path) -> None:
    """So does the snapshot that this code then takes, which is how a recovery or a compaction passes the state on."""
    case, content = CASES[name], json.loads((recorded / "content.json").read_text())
    (tmp_path / "state").mkdir()
    shutil.copy(recorded / "journal", tmp_path / "state")
    with (
        empty_subject(case.kind, tmp_path) as subject,
        closing(ServiceState(tmp_path / "state", [subject.store], nullcontext)) as state,
    ):
        state.open()
        assert state.cursor() == read_backup(recorded)[0]
        assert content_of(subject, case) == content
        state.set_state(state.cursor(), iter(list(state.take_state(PART_BYTES))))
        assert content_of(subject, case) == content


def test_the_backup_gives_every_write_and_the_same_snapshot(
    version: int, name: str, recorded: Path, tmp_path: Path
) -> None:
    """A restore compares the digest of the loaded state with that of the file."""
    case, (point, parts) = CASES[name], read_backup(recorded)
    with (
        empty_subject(case.kind, tmp_path) as subject,
        closing(ServiceState(tmp_path / "state", [subject.store], nullcontext)) as state,
    ):
        state.open()
        state.set_state(point, iter(parts))
        assert list(state.take_state(PART_BYTES)) == parts  # before the queries, since PFCOUNT writes to its key
        content, count = (
            json.loads((recorded / "content.json").read_text()),
            case.backup_query_count if version == 3 else None,
        )
        assert content_of(subject, case)[:count] == content[:count]
