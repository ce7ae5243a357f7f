"""Writes through `mmap` are replicated, however long the mapping lasts."""

import os
from pathlib import Path
from random import Random

import pytest

from exec_wrapper.adapter_contract import make_context, state_parts
from tests.exec_wrapper.adapters.http.lanes import LANES, Site, body, running
from tests.tiers import long

pytestmark = [pytest.mark.slow, pytest.mark.needs("root")]

BRIEFLY = (
    "(file := (notes / 'brief').open('r+b'), one := __import__('mmap').mmap(file.fileno(), 0), "
    "one.write(b'%d'), one.close(), file.close())[2]"
)


def notes_of(site: Site) -> Path:
    return Path(site.adapter._description.environment["ROOT"], "notes")


def write_back(directory: Path) -> None:
    for path in directory.iterdir():
        with path.open("rb") as file:
            os.fdatasync(file.fileno())


@pytest.mark.parametrize(("seed", "is_on_disk"), [(0, True), long(1, False), long(2, True)])
def test_replicas_agree_with_a_plain_record(shim_library: str, monkeypatch, seed: int, is_on_disk: bool) -> None:
    """One replica keeps its mappings. The other is restarted, follows updates, and has its pages written back."""
    source, record = Random(seed), bytearray(70_000)
    if is_on_disk:
        monkeypatch.setattr("tests.scratch._FREE_BYTES_MIN", 1 << 60)
    with running(shim_library) as warm, running(shim_library) as other:
        for site in (warm, other):
            site.execute("[(notes / name).write_bytes(bytes(70_000)) for name in ('kept', 'brief')]")
        times_us = dict.fromkeys(("kept", "brief"), make_context(warm.adapter.cursor() - 1).timestamp_us)
        for number in range(24):
            at, step = source.choice([0, 1, 69_999]), source.choice([0, 1, 1])
            name, expression = source.choice(
                [("kept", f"increase('kept', {at}, {step})")] * 3 + [("brief", BRIEFLY % number)]
            )
            cursor, way = warm.adapter.cursor(), source.choice(["executes"] * 3 + ["follows", "restarts", "undoes"])
            outcome = warm.execute(expression)
            if name == "kept":
                record[at] += step
                assert (body(outcome.reply), bool(outcome.update)) == (str(record[at]), bool(step))
            if outcome.update:
                times_us[name] = make_context(cursor).timestamp_us
            write_back(notes_of(other))
            if way == "restarts":
                other.adapter._service.kill_application()
            elif way == "undoes":
                other.execute("increase('kept', 0, 7)")
                other.adapter.rewind(cursor)
            if way == "follows":
                other.adapter.apply_updates([(cursor, outcome.update)] * bool(outcome.update), cursor)
            else:
                assert other.execute(expression) == outcome
            for site in (warm, other):
                assert (notes_of(site) / "kept").read_bytes() == record
                assert {one: (notes_of(site) / one).stat().st_mtime_ns // 1000 for one in times_us} == times_us
        assert state_parts(warm.adapter) == state_parts(other.adapter)


def test_a_mapping_follows_its_file_and_no_read_writes_through_it(shim_library: str) -> None:
    with running(shim_library) as site:
        site.execute("(notes / 'in').mkdir(), (notes / 'in/file').write_bytes(b'a'), increase('in/file')")
        site.execute("(notes / 'in').rename(notes / 'out')")
        assert b"out/file" in site.execute("increase('in/file')").update
        assert site.read("increase('in/file')") == [None]
        assert (notes_of(site) / "out/file").read_bytes() == b"c"


def test_a_file_that_the_start_has_created_and_mapped_keeps_its_writes(shim_library: str) -> None:
    with running(shim_library, variables={"MAPS_AT_START": "1"}) as site:
        for count in (2, 4):  # Each request has a start of its own, which counts too (W6).
            outcome = site.execute("increase('early', 8)")
            assert (body(outcome.reply), b"early" in outcome.update) == (str(count), True)


def test_a_mapped_excluded_file_does_not_outlast_the_state_that_it_describes(shim_library: str) -> None:
    """Like LMDB, the site copies a number to its lock file when it maps that, and then trusts the copy."""
    start = "'lock' in kept or ((notes / 'lock').write_bytes((notes / 'data').read_bytes()), mapped('lock'))"
    commit = f"[{start}, number := increase('lock'), (notes / 'data').write_bytes(bytes([number]))][1]"
    with running(shim_library, excluded=["/lock"]) as site:
        site.execute("(notes / 'data').write_bytes(bytes(1))")
        cursor, first = site.adapter.cursor(), site.execute(commit)
        second = site.execute(commit)
        site.adapter.rewind(cursor)
        assert site.execute(commit) == first
        site.adapter.apply_updates([(cursor + 1, second.update)], cursor + 1)
        assert body(site.execute(commit).reply) == "3"


@pytest.mark.long
def test_a_mapped_file_that_the_start_has_changed_keeps_its_writes(shim_library: str) -> None:
    with running(shim_library) as site:
        assert site.execute("(notes / 'early').write_bytes(bytes(9))").update
        site.adapter._service.kill_application()
        assert [body(site.execute("increase('early', 8)").reply) for _ in range(2)] == ["2", "4"]


@pytest.mark.parametrize("change", ["increase('kept')", "os.write(os.open(notes / 'kept', os.O_WRONLY), b'b')"])
def test_a_mapped_file_keeps_the_time_that_the_request_has_set(shim_library: str, change: str) -> None:
    with running(shim_library) as site:
        site.execute("(notes / 'kept').write_bytes(b'a'), increase('kept', 0, 0)")
        assert site.execute(f"{change}, os.utime(notes / 'kept', (5, 5))").update
        assert (notes_of(site) / "kept").stat().st_mtime == 5


def test_an_additional_lane_does_not_keep_an_excluded_file_mapped(shim_library: str) -> None:
    with running(shim_library, excluded=["/lock"]) as site:
        site.execute("(notes / 'lock').write_bytes(bytes(1))")
        assert [body(one) for one in site.read_in_every_lane("increase('lock', 0, 0)")] == ["0"] * LANES
        cursor = site.adapter.cursor()
        site.execute("(notes / 'data').touch()")
        site.adapter.rewind(cursor)
        site.execute("1")
        assert not site.adapter._state.stores["notes"].has_mapped_exclusion()
