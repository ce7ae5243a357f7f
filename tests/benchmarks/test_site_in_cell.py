"""`spare bench services --cell` runs and reports. Its speed is not judged."""

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks.harness.load.results import LoadFailed
from benchmarks.sites.in_cell import CellSettings, Exchange, repeat, run_in_cell, site_figures
from benchmarks.sites.outside_costs import run_outside
from images.overlay import PROJECT_ROOT
from replica_manager.cli.root import spare


def test_ratios_are_taken_within_each_round() -> None:
    samples = [
        {"load": "reads", "system": system, "throughput_rps": rps / drift, "p50_ms": drift / rps, "cpu_ms": drift}
        for drift in (1, 2, 4)
        for system, rps in (("alone", 40), ("cell", 10))
    ]
    found = {one.figure: (one.value, one.low, one.high) for one in site_figures("django", samples)}
    assert found["django, reads: requests/s, cell"] == (5, 2.5, 10)
    assert found["django, reads: requests/s, cell / alone"] == (0.25, 0.25, 0.25)


def test_a_reply_with_another_status_ends_the_measurement() -> None:
    with pytest.raises(LoadFailed, match="GET /a: status 302 instead of 200"):
        asyncio.run(repeat(lambda _: b"HTTP/1.1 302 Found\r\n", [Exchange(b"GET /a HTTP/1.1", b"200")], 1, 60))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--outside", "--service", "django"], "its own shop"),
        (["--cell", "--load", "mail"], "needs --outside"),
        (["--lanes", "2"], "--lanes needs --cell"),
        (["--cell", "--service", "dokuwiki"], "no load for dokuwiki"),
    ],
)
def test_options_that_do_not_fit_together_are_refused(words: list[str], message: str) -> None:
    done = CliRunner().invoke(spare, ["bench", "services", *words])
    assert (done.exit_code, message in done.output) == (2, True)


@pytest.mark.vm
@pytest.mark.long
@pytest.mark.timeout(1800)
def test_both_systems_are_measured_under_every_load(tmp_path: Path) -> None:
    settings = CellSettings(tmp_path, PROJECT_ROOT / "var" / "images", rounds=1, lanes=2)
    samples = run_in_cell(["django"], settings, lambda _: None)["samples"]["django"]
    assert len({(sample["load"], sample["system"]) for sample in samples}) == 6
    assert all(sample["throughput_rps"] > 0 < sample["cpu_ms"] for sample in samples)


@pytest.mark.vm
@pytest.mark.release
@pytest.mark.timeout(1800)
def test_a_mail_a_lookup_and_an_effect_are_measured(tmp_path: Path) -> None:
    settings = CellSettings(tmp_path, PROJECT_ROOT / "var" / "images", rounds=1, session_s=1, clients=1)
    figures = {one["figure"]: one["value"] for one in run_outside(settings, lambda _: None)["figures"]}
    for load in ("write", "mail", "lookup", "effect"):
        assert figures[f"shop, {load}: CPU per request, ms, cell / alone"] > 1
