"""A program gets the same facts from the shim and, if it is static, from the supervisor."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from exec_wrapper.stores.files.times import as_mark
from tests.exec_wrapper.adapters.shim.conftest import NOW_S, SEED
from tests.exec_wrapper.adapters.shim.supervised import supervised
from tests.needs import need, static_busybox

WRITTEN = ("write", "writev", "pwrite", "pwritev", "sendfile", "copy_file_range", "ftruncate", "truncate", "fallocate")
WRITTEN += ("O_TRUNC", "futimens", "utimensat", "utimes")
NAMES = sorted(f"{number * 7919 % 3001}" for number in range(3000))
"""They need several calls of getdents()."""


def facts(shim_library: str, tmp_path: Path, linking: str, seed: bytes = SEED) -> dict[str, object]:
    need("gcc")
    program, place = tmp_path / "facts", tmp_path / "files"
    subprocess.run(["gcc", linking, "-o", program, Path(__file__).with_name("facts.c")], check=True)
    shutil.rmtree(place, ignore_errors=True)
    (place / "many").mkdir(parents=True)
    for name in (*WRITTEN, "explicit", "unchanged"):
        (place / name).write_text("old")
        os.utime(place / name, (5, 5))
    for name in sorted(NAMES, key=hash):
        (place / "many" / name).touch()
    (place / "link").symlink_to(place / "write")
    output = supervised([str(program)], shim_library, place, seed)
    times = {
        path.name: path.stat().st_mtime_ns // 1000 for path in place.iterdir() if path.name not in ("many", "link")
    }
    return dict(line.split(":", 1) for line in output.splitlines()) | {"times": times}


@pytest.mark.slow
def test_both_ways_give_the_same_facts(shim_library: str, tmp_path: Path) -> None:
    shown = facts(shim_library, tmp_path, "-static")
    assert shown == facts(shim_library, tmp_path, "-rdynamic")
    assert shown["clock"] == f"{NOW_S}.000250000 {NOW_S}"
    assert shown["child"] == str(NOW_S)
    assert shown["times"] == dict.fromkeys((*WRITTEN, "created"), NOW_S * 10**6 + 250) | {
        "explicit": 7 * 10**6,
        "unchanged": 5 * 10**6,
    }
    assert shown["listing"].split() == [".", "..", *NAMES]
    assert shown["stat"] == shown["fstat"] == shown["fstatat"] == shown["through /proc"] != shown["lstat"]
    assert (shown["uname"], shown["processors"], shown["kill"]) == ("localhost 5.10.0", "1", "0")
    other = facts(shim_library, tmp_path, "-static", bytes(32))
    assert {name for name in shown if shown[name] != other[name]} == {"getrandom", "urandom", "ports"}
    assert len(set(shown["ports"].split())) == 3


@pytest.mark.slow
@pytest.mark.parametrize("linking", ["-static", "-rdynamic"])
def test_the_clock_ticks_when_something_gets_a_name_in_a_store(shim_library: str, tmp_path: Path, linking: str) -> None:
    need("gcc")
    program, place = tmp_path / "names", tmp_path / "files"
    (place / "store").mkdir(parents=True)
    subprocess.run(["gcc", linking, "-o", program, Path(__file__).with_name("names.c")], check=True)
    lines = supervised([str(program)], shim_library, place, stores=[str(place / "store")]).splitlines()
    ticks = {call: int(step_ns) for call, _, step_ns in (line.rpartition(" ") for line in lines)}
    assert len(ticks) == 20
    assert ticks == {call: 0 if call.startswith("no ") else 1000 for call in ticks}


@pytest.mark.slow
@pytest.mark.parametrize("linking", ["-static", "-rdynamic"])
def test_a_file_is_born_only_when_it_is_created_or_enters_a_store(
    shim_library: str, tmp_path: Path, linking: str
) -> None:
    need("gcc")
    program, place = tmp_path / "births", tmp_path / "files"
    entering = ("renamed", "linked", "linked_at", "exchanged", "tree/inner/file")
    for name in (*entering, "old", "store/old", "store/exchanged"):
        (place / name).parent.mkdir(parents=True, exist_ok=True)
        (place / name).touch()
        os.utime(place / name, ns=(as_mark(7 * 10**9), 0))
    (place / "store/unborn").touch()
    (place / "tree/link").symlink_to(place / "old")
    subprocess.run(["gcc", linking, "-o", program, Path(__file__).with_name("births.c")], check=True)
    lines = supervised([str(program)], shim_library, place, stores=[str(place / "store")]).splitlines()
    assert {path: int(birth_s) for path, birth_s in map(str.split, lines)} == {
        **{f"store/{name}": NOW_S for name in (*entering, "created")},
        "store/still_old": 7,
        "still_old": 7,
        "store/unborn": 5,
    }


def test_a_static_program_can_be_signalled_by_its_id_after_an_exec(shim_library: str, tmp_path: Path) -> None:
    busybox, place = str(static_busybox()), tmp_path / "files"
    place.mkdir()
    script = f"{busybox} sh -c 'echo $$; exec {busybox} sleep 1000' | {{ read id; kill $id; echo $?; }}"
    assert supervised([busybox, "sh", "-c", script], shim_library, place) == "0\n"
