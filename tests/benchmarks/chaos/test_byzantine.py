"""`spare chaos byzantine` on real processes, and the checks of its verdict."""

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from benchmarks.chaos.byzantine.faults import FAULTS
from benchmarks.chaos.byzantine.lying_server import FORGED_REPLY
from benchmarks.chaos.byzantine.verdict import Step, report_of
from benchmarks.chaos.load import Tally
from benchmarks.chaos.outcome import Outcome, result_lines
from benchmarks.commands.chaos import chaos as command
from benchmarks.harness.ledger import Accounts
from benchmarks.linearizability.checker import check
from benchmarks.linearizability.model import KeyValueModel, Operation
from exec_wrapper.examples.key_value_commands import NOT_FOUND, encode_get
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.protocol.modes import TPM_MODES
from replica_manager.system.processes import find_processes
from tests.benchmarks.chaos.command import chaos
from tests.tiers import release

LEADER_FAULTS = ("equivocating-leader", "censoring-leader", "frozen-leader")
MS = 1_000_000


def passed_faults(directory: Path, *words: str) -> dict[str, dict[str, Any]]:
    done = chaos(directory, "byzantine", "-o", "json", *words)
    assert done.returncode == 0, done.stderr[-8000:]
    document = json.loads(done.stdout)
    count = 3 if document["mode"] in TPM_MODES else 4
    assert (document["problems"], document["linearizable"], len(document["state_digests"])) == ([], True, count)
    assert not list(find_processes(lambda proc: str(directory).encode() in (proc / "cmdline").read_bytes()))
    return {fault["kind"]: fault for fault in document["faults"]}


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.long
def test_wrong_replies_and_an_equivocating_leader_do_no_harm(tmp_path: Path) -> None:
    faults = passed_faults(tmp_path, "--mode", "rebft", "--fault", "wrong-replies", "--fault", "equivocating-leader")
    assert list(faults) == ["wrong-replies", "equivocating-leader"]
    assert faults["equivocating-leader"]["changed_view"]


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.disk
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("mode", [release("pbft"), "rebft"])
def test_no_fault_does_harm(tmp_path: Path, mode: str) -> None:
    faults = passed_faults(tmp_path, "--mode", mode)
    assert list(faults) == list(FAULTS)
    assert all(faults[name]["changed_view"] for name in LEADER_FAULTS)
    assert faults["killed-server"]["switched"] == (mode == "rebft")


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.disk
@pytest.mark.needs("swtpm")
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("mode", TPM_MODES)
def test_no_fault_does_harm_to_three_servers_with_tpms(tmp_path: Path, mode: str) -> None:
    faults = passed_faults(tmp_path, "--mode", mode)
    assert list(faults) == ["misused-tpm", *(name for name in FAULTS if name != "wrong-reads" or mode == "minbft")]
    assert all(faults[name]["changed_view"] for name in LEADER_FAULTS)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("byzantine", "needs --mode pbft or --mode rebft"),
        ("byzantine --mode pbft --fault meteor", "'meteor' is not one of wrong-replies"),
        ("byzantine --mode pbft --fault misused-tpm", "is not one of"),
        ("byzantine --mode pbft --check", "apply only to schedules"),
        ("quick --mode pbft", "apply only to `spare chaos byzantine`"),
    ],
)
def test_wrong_options_are_explained(words: str, said: str) -> None:
    result = CliRunner().invoke(command, words.split())
    assert (result.exit_code, said in result.output) == (ExitCode.USAGE, True)


def report(reply: bytes = NOT_FOUND, step: dict[str, Any] | None = None, **found: Any) -> dict[str, Any]:
    """Return the report of a run with one fault from 10 ms to 50 ms. It has passed, unless an argument changes that."""
    steps = [Step(**{"kind": "flood", "target": "s1", "began_ns": 10 * MS, "ended_ns": 50 * MS} | (step or {}))]
    steps[0].evidence = steps[0].evidence or {"messages": 1}
    good = {"accounts": Accounts(5, 0, [], [], []), "state_digests": {f"s{server}.g1": "aa" for server in range(4)}}
    times = ((0, 9), (20, 27), (60, 99))
    history = [Operation("0", encode_get(b"k"), sent * MS, replied * MS, reply) for sent, replied in times]
    tally = Tally(0, failures=steps[0].failures, replies=3)
    return report_of(steps, history, Outcome(tally, 4, linearizability=check(history, KeyValueModel()), **good | found))


def test_a_good_run_has_no_problem_and_gives_the_longest_wait_during_each_fault() -> None:
    document = report(step={"kind": "power-cut", "failures": Counter(reply_lost=2)})
    assert (document["problems"], document["faults"][0]["longest_wait_ms"]) == ([], 7)
    assert result_lines(document)[-1] == "All checks passed."


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"reply": FORGED_REPLY}, "not proven linearizable"),
        ({"accounts": Accounts(5, 0, ["1.1"], [], [])}, "1 acknowledged writes were lost"),
        ({"accounts": Accounts(5, 0, [], ["1.1"], [])}, "1 writes were executed twice"),
        ({"accounts": Accounts(5, 0, [], [], ["1.1"])}, "1 refused writes were executed"),
        ({"accounts": None}, "could not be read"),
        ({"state_digests": {"a": "1", "b": "1", "c": "1"}}, "only 3 of 4"),
        ({"state_digests": {"a": "1", "b": "1", "c": "1", "d": "2"}}, "differ"),
        ({"step": {"evidence": {"sent": 3, "noticed": 0}}}, "nothing shows that flood took effect"),
        ({"step": {"ended_ns": None}}, "not every server caught up"),
        ({"step": {"wrongly_accused": ["s2"]}}, "correct servers were accused"),
        ({"step": {"failures": Counter(reply_lost=1)}}, "1 requests failed"),
        ({"step": {"kind": "power-cut", "failures": Counter(undecided=1)}}, "1 requests failed"),
    ],
)
def test_each_kind_of_harm_fails_the_run(changes: dict[str, Any], problem: str) -> None:
    (found,) = report(**changes)["problems"]
    assert problem in found
