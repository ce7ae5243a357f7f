"""The checks that every chaos run must pass, whatever its faults were. Pure."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from benchmarks.chaos.load import Tally
from benchmarks.harness.ledger import Accounts
from benchmarks.linearizability.checker import Verdict

NAMED_MAX = 20
"""The most writes of each category that the report lists. The counts are always complete."""
_WRONG_WRITES = ("lost", "doubled", "revived", "foreign")


@dataclass(slots=True)
class Outcome:
    """What a run has found, as far as it got, apart from the effects of the faults."""

    tally: Tally
    domains_wanted: int
    accounts: Accounts | None = None
    """None until the stores have been read."""
    state_digests: Mapping[str, str] = field(default_factory=dict)
    linearizability: Verdict | None = None
    """None if the load records no history."""
    errors: list[str] = field(default_factory=list)
    """Errors of the run itself: why it was aborted, and servers that exited unexpectedly."""


def results_of(outcome: Outcome, fault_problems: Iterable[str], excused: int = 0) -> dict[str, Any]:
    """Return the common part of a report. Its key `problems` has one sentence for each failed check.

    Args:
        fault_problems: the failed checks of single faults.
        excused: how many requests have failed in a way that their fault allows.
    """
    accounts = outcome.accounts
    verdict = outcome.linearizability
    digests = outcome.state_digests
    failed = outcome.tally.failures.total() - excused
    wrong = {kind: getattr(accounts, kind) for kind in _WRONG_WRITES} if accounts else {}
    return {
        "requests": outcome.tally.requests,
        "failed_requests": failed,
        "failures": dict(outcome.tally.failures),
        "throughput_rps": outcome.tally.per_second,
        "acknowledged_writes": accounts and accounts.acknowledged,
        "undecided_writes": accounts and accounts.undecided,
        **{f"{kind}_writes": accounts and len(wrong[kind]) for kind in _WRONG_WRITES},
        "writes": {kind: names[:NAMED_MAX] for kind, names in wrong.items()},
        "state_digests": dict(digests),
        "state_digests_equal": len(digests) == outcome.domains_wanted and len(set(digests.values())) == 1,
        "linearizable": None if verdict is None else verdict.is_proven,
        "linearizability": "not recorded" if verdict is None else verdict.explain(),
        "problems": [*outcome.errors, *fault_problems, *_problems(outcome, failed)],
    }


def _problems(outcome: Outcome, failed: int) -> Iterator[str]:
    if not outcome.tally.requests:
        yield "the clients sent no requests"
    if failed:
        yield f"{failed} requests failed: {dict(outcome.tally.failures)}"
    if outcome.accounts is None:
        yield "the databases could not be read"
    else:
        if not outcome.accounts.acknowledged:
            yield "no write was acknowledged"
        yield from outcome.accounts.problems()
    if len(set(outcome.state_digests.values())) > 1:
        yield "the states of the domains differ"
    if len(outcome.state_digests) != outcome.domains_wanted:
        yield f"only {len(outcome.state_digests)} of {outcome.domains_wanted} domains sent a snapshot"
    if outcome.linearizability is not None and not outcome.linearizability.is_proven:
        yield f"the replies are not proven linearizable: {outcome.linearizability.explain()}"


def result_lines(document: Mapping[str, Any]) -> list[str]:
    """Return the end of the summary that the command prints."""
    writes = "{acknowledged_writes} acknowledged, {lost_writes} lost, {doubled_writes} executed twice"
    replies = {True: "none wrong, linearizable", False: "NOT PROVEN LINEARIZABLE", None: "not recorded"}
    return [
        "Results",
        "  requests   {requests} sent, {failed_requests} failed".format_map(document),
        f"  replies    {replies[document['linearizable']]}",
        f"  writes     {'NOT CHECKED' if document['acknowledged_writes'] is None else writes.format_map(document)}",
        f"  states     {'identical' if document['state_digests_equal'] else 'NOT SHOWN TO BE IDENTICAL'}",
        *([f"PROBLEM: {problem}" for problem in document["problems"]] or ["All checks passed."]),
    ]
