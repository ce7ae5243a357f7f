"""The checker of the soak test finds planted leaks, and accepts what is given back or has a limit."""

import contextlib
import mmap
import os
import tempfile
from pathlib import Path

import pytest

from tests.hosts import growth
from tests.hosts.growth import MIB, find_growth, sample_files, sample_process, subject_of

STATE = "/var/lib/spare/shop"


def series(key: str, values: list[int]) -> list[str]:
    return list(find_growth([{key: value} if value else {} for value in values], operations=10))


@pytest.mark.parametrize(("measure", "noise"), growth.NOISE.items())
def test_a_leak_is_found_beneath_a_sawtooth(measure: str, noise: int) -> None:
    key, sawtooth = f"{measure} unit:spare", [noise * 10 * (number % 5) for number in range(30)]
    assert series(key, sawtooth) == []
    assert series(key, [noise * min(number, 9) for number in range(30)]) == []  # a cache that fills
    (found,) = series(key, [value + number * noise // 4 for number, value in enumerate(sawtooth)])
    assert found.startswith(f"{key} has grown")


@pytest.mark.parametrize(
    ("file", "limit"),
    [("log/events-0.jsonl.1", 40 * MIB), ("log/s0.g9.console", 144 * MIB), ("log/witness-audit-0.log", 18 << 14)],
)
def test_what_has_a_limit_may_grow_up_to_it(file: str, limit: int) -> None:
    key = f"bytes {subject_of(f'{STATE}/{file}')}"
    assert series(key, [limit * number // 8 for number in range(9)]) == []
    assert "above its limit" in series(key, [limit * number // 7 for number in range(9)])[0]


@pytest.mark.parametrize(("mib_per_hour", "hours_found"), [(0, []), (2, []), (3, ["2", "3"])])
def test_a_manager_may_fill_its_caches_in_the_first_hour_only(mib_per_hour: int, hours_found: list[str]) -> None:
    key, minutes = "memory spare-server@0.service:manager", range(181)
    values = [
        MIB * (40 + min(minute, 20) + 30 * (minute % 5)) + minute * mib_per_hour * MIB // 60 for minute in minutes
    ]
    samples = [{key: value, "memory unit:domains": value} for value in values]
    found = growth.manager_growth(samples, [60 * minute for minute in minutes], hours=3)
    assert found == {key: [20 * MIB + 50 * mib_per_hour * MIB // 60, mib_per_hour * MIB, mib_per_hour * MIB]}
    assert [line.partition(" in hour ")[2][0] for line in growth.find_manager_growth(found)] == hours_found


def test_files_with_ever_new_names_are_counted_together() -> None:
    for pattern in (f"{STATE}/s0/a/s0.g#/data", f"{STATE}/s0/#.part", "/tmp/private-#/tmp/x", "/run/spare/shop/#"):
        assert subject_of(pattern.replace("#", "1")) == subject_of(pattern.replace("#", "2"))


def test_of_the_archivers_files_only_the_volume_has_a_limit() -> None:
    assert subject_of("/var/tmp/spare-backup-x/volume/1-2.updates") in growth.LIMITS
    private = "/var/tmp/systemd-private-1-spare-archive@shop.service-x/tmp"
    assert subject_of(f"{private}/spare-backup-x/volume/1-2.updates") in growth.LIMITS
    assert subject_of("/var/tmp/spare-backup-x/tmpy/backup/backup.state") == "/var/tmp"


def test_leaks_of_a_real_process_are_found(tmp_path: Path) -> None:
    samples = []
    with contextlib.ExitStack() as leaked:
        for number in range(6):
            leaked.enter_context(mmap.mmap(-1, 8 * MIB)).write(bytes(8 * MIB))
            for name in range(5):
                (tmp_path / f"{number}-{name}").write_bytes(os.urandom(MIB // 4))
                leaked.enter_context(tempfile.TemporaryFile(buffering=0)).write(os.urandom(MIB // 4))
            samples.append(sample_process(os.getpid(), "test") + sample_files([str(tmp_path)]))
    directory = subject_of(str(tmp_path / "file"))
    expected = {"memory test", "descriptors test", "bytes test", f"bytes {directory}", f"files {directory}"}
    assert {line.partition(" has ")[0] for line in find_growth(samples, 0)} == expected


def test_the_table_shows_the_floors_of_the_largest_series() -> None:
    own = [{"memory a": MIB * n, "memory b": 1, "bytes /same": 9 * MIB, "bytes /c": MIB * (n // 6)} for n in range(12)]
    assert [" ".join(line.split()) for line in growth.floor_table({"alpha": own, "beta": []}, rows_max=1)] == [
        "0.0 2.0 4.0 6.0 8.0 10.0 alpha: memory a",
        "0.0 0.0 0.0 1.0 1.0 1.0 alpha: bytes /c",
    ]


def test_the_manual_states_every_bound() -> None:
    page = (Path(__file__).parents[2] / "docs/internals/design/growth.md").read_text()
    checked = page.partition("## How this is tested")[2]
    assert [pattern for pattern, mib in growth.LIMITS.items() if f"`{pattern}` | {mib} MiB" not in checked] == []
    assert f"`{growth.AUDIT_LOG}` | {growth.AUDIT_BYTES_PER_OPERATION >> 10} KiB" in checked
    assert f"at most {growth.MANAGER_GROWTH_MAX // MIB} MiB in each hour after the first" in checked
    for measure, noise in growth.NOISE.items():
        assert f"| `{measure}` | {f'{noise // MIB} MiB' if noise >= MIB else noise} |" in checked
