"""The plots of an evaluation agree with its table, and all come from one run."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from benchmarks.evaluation.figures import figures, load_samples
from benchmarks.evaluation.matrix import reference_key
from benchmarks.evaluation.plots import FOOTPRINTS, mean_per_request, plot_all, relative_footprints, remove_plots
from benchmarks.evaluation.profile import Profile
from tests.benchmarks.evaluation.made_samples import PROFILE, samples_of

pytestmark = [pytest.mark.long, pytest.mark.slow]

LOAD = replace(PROFILE, parts=("load",), rounds=2, timeline_s=0)


def slower_at_saturation(profile: Profile) -> dict[str, Any]:
    """SPARE answers fewer requests at saturation, each at the same cost as ever."""
    samples = samples_of(profile)
    for key, sample in samples.items():
        if key.startswith("spare") and "saturated" in key:
            sample["requests"] = 50
            for part in sample["components"]:
                part["cpu_s"] /= 2
                part["write_bytes"] //= 2
    return samples


def test_a_bar_is_as_high_as_the_table_says() -> None:
    """Summed over all loads, a system that answers fewer of the cheap requests would look expensive."""
    samples = slower_at_saturation(LOAD)
    found = {one.figure: one.value for one in figures(LOAD, samples)}
    footprints = relative_footprints(load_samples(samples))
    assert footprints is not None
    base, rows = footprints
    assert base == "crash"
    for (_, resource), bar in zip(FOOTPRINTS, rows["spare"], strict=True):
        assert bar is not None
        if f"{resource.name}, SPARE / CRASH" in found:
            assert bar.value == found[f"{resource.name}, SPARE / CRASH"]
    assert all(bar is not None and bar.value == 1 for bar in rows["crash"])


def test_a_servers_cost_per_request_is_the_mean_over_its_loads() -> None:
    loads = load_samples(slower_at_saturation(LOAD))
    spare, crash = (
        [sample for sample in loads if sample.system == reference_key(LOAD, mode).key] for mode in ("spare", "crash")
    )
    ratio = mean_per_request(spare, lambda sample: sample.cpu_s()) / mean_per_request(crash, lambda s: s.cpu_s())
    assert ratio == pytest.approx(1.01)


def test_unmeasured_networks_are_not_plotted_as_zero() -> None:
    samples = samples_of(LOAD)
    for sample in samples.values():
        sample["public_bytes"] = None
    footprints = relative_footprints(load_samples(samples))
    assert footprints is not None
    shown = {label for (label, _), bar in zip(FOOTPRINTS, footprints[1]["spare"], strict=True) if bar is not None}
    assert "private\nnetwork" in shown
    assert not {"public\nnetwork", "both\nnetworks"} & shown


def test_a_service_that_writes_nothing_has_its_pictures_without_a_complaint(tmp_path: Path) -> None:
    samples = samples_of(LOAD)
    for sample in samples.values():
        for part in sample["components"]:
            part["write_bytes"] = 0
    assert len(plot_all(LOAD, samples, tmp_path)) == 3


def test_pictures_of_an_earlier_run_do_not_stay_among_the_new_ones(tmp_path: Path) -> None:
    """Unrelated files stay."""
    for name in ("scaling.png", "cpu-time.png", "mine.png"):
        (tmp_path / name).touch()
    remove_plots(tmp_path)
    files = plot_all(LOAD, samples_of(LOAD), tmp_path)
    assert set(tmp_path.glob("*.png")) == {*files, tmp_path / "mine.png"}
    remove_plots(tmp_path)
    assert [file.name for file in tmp_path.glob("*.png")] == ["mine.png"]
