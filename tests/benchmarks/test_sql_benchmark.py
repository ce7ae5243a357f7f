"""`spare bench sql`: its figures and one short run."""

import json
import subprocess

import pytest

from benchmarks.harness.environment import PROJECT
from benchmarks.harness.load.results import LoadFailed
from benchmarks.sql.run import read_summary, sql_figures
from replica_manager.lab.cell import spare_command

SUMMARY = """\
number of transactions actually processed: 957
number of failed transactions: {} (0.000%)
latency average = 35.499 ms
initial connection time = 270.323 ms
tps = 225.25 (without initial connection time)
"""


def test_a_run_with_a_failed_transaction_is_not_measured():
    assert read_summary(SUMMARY.format(0)) == {"transactions": 957, "latency_ms": 35.499, "tps": 225.25}
    with pytest.raises(LoadFailed, match="failed transactions"):
        read_summary(SUMMARY.format(1))


@pytest.mark.parametrize(
    ("mode", "load", "reached"),
    [("spare", "tpcb-like", True), ("spare", "select-only", False), ("pbft", "tpcb-like", None)],
)
def test_the_median_of_the_ratios_of_the_rounds_is_judged(mode, load, reached):
    rates = {"baseline": [100, 200, 1000] * 3, "cell": [20, 100, 100] * 3}
    rest = {"load": load, "clients": 8, "latency_ms": 1, "cpu_ms": 1}
    samples = [{"system": system, "tps": tps, **rest} for system in rates for tps in rates[system]]
    figures = {one.figure: (one.value, one.reached) for one in sql_figures(samples, mode)}
    assert figures[f"{load}, 8 clients: transactions/s, cell / baseline"] == (0.2, reached)


@pytest.mark.long
@pytest.mark.vm
def test_a_short_run_measures_every_process_of_both_systems():
    options = ["--directory=var/bench/sql-test", "--scale=1", "--rounds=1", "--duration-s=2", "--clients=8"]
    command = spare_command("bench", "sql", "-o", "json", *options)
    done = subprocess.run(command, cwd=PROJECT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    document = json.loads(done.stdout)
    assert [one["value"] > 0 for one in document["figures"] if one["goal"]] == [True, True]
    busy = {role for sample in document["samples"] for role, ms in sample["cpu_ms_by_role"].items() if ms}
    assert busy >= {"primary", "standby", "front", "server", "active"}
