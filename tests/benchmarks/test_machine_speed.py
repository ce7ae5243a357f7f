"""The machine's speed in one time window, compared with another."""

from benchmarks.harness.load.results import Window
from benchmarks.recovery.session import Probe, slowdown

PROBES = (Probe(0, 0.001), Probe(5, 0.003), Probe(10, 0.003), Probe(20, 0.1))


def test_only_the_probes_of_the_two_windows_count() -> None:
    assert slowdown(PROBES, Window(10, 20), Window(0, 10)) == 1.5


def test_a_time_without_a_probe_has_no_figure() -> None:
    assert slowdown(PROBES, Window(11, 20), Window(0, 10)) is None
    assert slowdown(PROBES, Window(0, 10), Window(11, 20)) is None
