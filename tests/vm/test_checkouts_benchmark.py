"""A short run of the benchmark that compares two checkouts."""

import json
import subprocess

import pytest

from benchmarks.harness.environment import PROJECT, python_command

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.timeout(1800)]


def test_every_kind_of_process_counts_on_both_sides(directory, catalog):
    options = ["--load=write-1", "--rounds=1", "--session-s=2", f"--directory={directory}"]
    command = python_command("benchmarks.checkouts", str(PROJECT), *options, f"--images={catalog.directory}")
    subprocess.run(command, check=True)
    report = json.loads((directory / "report.json").read_text())
    assert sorted(side for _, side, _ in report["samples"]) == ["other", "this"]
    for _, _, sample in report["samples"]:
        assert all(sample["cpu_ms_by_role"][role] > 0 for role in ("front", "server", "active"))
        assert sample["disk_kib"] > 4
    assert sum(row["figure"].endswith("this / other") for row in report["figures"]) == 3
    assert not (directory / "this").exists()
