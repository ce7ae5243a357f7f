"""The benchmark of the disk formula: what a sample counts, and one run for each kind of store."""

import os
import tempfile
from pathlib import Path

import pytest

from benchmarks.harness.disk_use import named_files, unnamed_files
from benchmarks.recovery.disk import KINDS, measure
from images.overlay import PROJECT_ROOT

MIB = 1 << 20


def test_a_file_counts_once_with_the_space_that_it_takes(tmp_path: Path) -> None:
    (tmp_path / "below").mkdir()
    (tmp_path / "below/file").write_bytes(os.urandom(MIB))
    (tmp_path / "link").hardlink_to(tmp_path / "below/file")
    with (tmp_path / "sparse").open("wb") as sparse:
        sparse.truncate(100 * MIB)
    assert sum(size for _, size in named_files(tmp_path)) // MIB == 1


def test_a_file_without_a_name_counts_while_it_is_open(tmp_path: Path) -> None:
    def sizes_mib() -> list[int]:
        return [size // MIB for path, size in unnamed_files(os.getpid())[""] if path.startswith(str(tmp_path))]

    with tempfile.TemporaryFile(dir=tmp_path, buffering=0) as file:
        file.write(os.urandom(2 * MIB))
        assert sizes_mib() == [2]
    assert sizes_mib() == []


@pytest.mark.vm
@pytest.mark.release
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", KINDS)
def test_no_peak_exceeds_its_term_of_the_formula(name: str) -> None:
    with tempfile.TemporaryDirectory(prefix="spare-", dir="/var/tmp") as directory:
        found = measure(name, Path(directory), PROJECT_ROOT / "var" / "images", 32, print)
    print(found)
    assert found["exceeded"] == []
    assert found["factors"]["snapshots"] * found["data_mib"] > 1.5 * found["snapshot_mib"], "the samples saw both"
