"""`spare bench stores` builds the sizes that it names, and reports their ratio. Its speed is not judged."""

import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.commands.bench import STORE_CASES
from benchmarks.stores.cases import CASES, VALUE_BYTES
from benchmarks.stores.run import StoreSettings, case_figures, run_store_benchmark
from images.overlay import PROJECT_ROOT


@pytest.mark.parametrize("size", [12_345, 25_000])
def test_a_fill_has_the_size_and_each_write_changes_one_row(size: int) -> None:
    case = CASES["state-sqlite"]._replace(size=size)
    with closing(sqlite3.connect(":memory:")) as database:
        for commands in case.fills(size):
            database.executescript(";".join(commands))
        assert database.execute("SELECT count(*), max(id) FROM t").fetchone() == (size, size)
        for number in range(1, 20):
            assert database.execute(case.command("write", number)).rowcount == 1
            assert len(database.execute(case.command("read", number)).fetchone()[0]) == VALUE_BYTES


@pytest.mark.parametrize(("name", "expected"), [("redis-keys", (2, False)), ("shop", (1.2, True))])
def test_the_shop_is_judged_by_its_whole_cell_and_a_store_by_its_replicas(name: str, expected: tuple) -> None:
    samples = [
        {"load": "write", "system": system, "replicas": drift * cpu_ms, "cell": drift * (cpu_ms + 4)}
        for drift in range(1, 8)
        for system, cpu_ms in zip(CASES[name].sizes, (1, 2), strict=True)
    ]
    *_, ratio = case_figures(name, samples)
    assert (ratio.value, ratio.reached) == expected


_IN_IMAGES = ("state-files", "mariadb-rows", "postgresql-rows", "redis-list", "sql-rows", "shop")


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "name", ["nfs-files", *(pytest.param(name, marks=[pytest.mark.vm, pytest.mark.release]) for name in _IN_IMAGES)]
)
def test_both_sizes_are_measured(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setitem(CASES, name, CASES[name]._replace(size=3))
    with tempfile.TemporaryDirectory(prefix="spare-", dir="/var/tmp") as directory:
        settings = StoreSettings(Path(directory), PROJECT_ROOT / "var" / "images", (name,), rounds=1)
        figures = run_store_benchmark(settings, lambda _: None)["figures"]
    assert [figure["value"] > 0 for figure in figures] == [True] * (3 if name == "shop" else 6)


def test_the_command_offers_every_case():
    assert tuple(CASES) == STORE_CASES
