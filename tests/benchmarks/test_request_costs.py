"""What is counted per kind of process, and how rounds become figures."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.cell_costs import Round, report
from benchmarks.harness.environment import PROJECT, checkout_of
from benchmarks.harness.usage import cpu_by_kind, difference, look_at_processes


def test_a_family_is_told_apart_by_the_names_of_its_programs() -> None:
    child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE, start_new_session=True)
    try:
        found = cpu_by_kind(os.getpid(), look_at_processes())
    finally:
        child.communicate()
    assert found["wrapper"] > 0
    assert "application server" in found


def test_earlier_use_does_not_count() -> None:
    assert difference({"a": 5, "b": 1}, {"a": 3}) == {"a": 2, "b": 1}


def test_ratios_are_taken_round_by_round() -> None:
    """A round that was slow for both changes nothing."""
    slow, quick = (_round(cpu_s=8, requests=1), _round(cpu_s=16, requests=1)), (_round(2, 1), _round(4, 1))
    figures = report({"crash": [slow[0], quick[0]], "spare": [slow[1], quick[1]]})
    assert figures["spare"]["ratios to crash"]["cpu"] == [2.0, 2.0, 2.0]
    assert figures["spare"]["cpu_us"] == {"manager": 10_000_000.0}
    assert figures["crash"]["ratios to crash"]["throughput"] == [1.0, 1.0, 1.0]


def test_a_directory_that_is_no_checkout_is_refused_and_not_replaced_by_this_one(tmp_path: Path) -> None:
    assert checkout_of("spare") == checkout_of(f"spare@{PROJECT}") == PROJECT
    with pytest.raises(ValueError, match="is not a checkout"):
        checkout_of(f"spare@{tmp_path}")


def _round(cpu_s: int, requests: int) -> Round:
    return Round(requests, 10.0, 1.0, {"manager": cpu_s}, {"private": 100})
