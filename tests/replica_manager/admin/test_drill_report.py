"""The verdict and the summary of a drill."""

from typing import Any

import pytest
from msgspec.structs import replace

from replica_manager.admin.drill_report import report_of, summary_lines
from replica_manager.protocol.drills import ClientFigures, DrillState

OTHER = DrillState("0badc0de", "lie", "s1.g1", ClientFigures(3, total_ms=30), ClientFigures(40, slowest_ms=1250))
HOST = replace(
    OTHER,
    before=ClientFigures(1, total_ms=18),
    during=ClientFigures(2, slowest_ms=9),
    outcome="restored",
    is_injected=True,
    sequence=57,
    is_outvoted=True,
    detected_ms=3.2,
    isolated_ms=410,
    verdict="convicted: its vote on 57 differs",
    restored_ms=21_300,
)


def test_the_summary_merges_the_clients_of_all_servers() -> None:
    assert summary_lines(report_of({0: OTHER, 1: HOST}, 1)) == [
        "Drill 0badc0de: the lie was masked.",
        "  fault       s1.g1 lied in its reply to request 57",
        "  detected    after 3.2 ms: the votes differ",
        "  identified  after 410 ms: proven faulty: its vote on request 57 differs from",
        "              the stable one",
        "  restored    after 21.3 s: full redundancy",
        "  requests    42 answered, 0 failed, 0 refused",
        "  slowest     1.2 s; the mean before the drill was 12 ms",
    ]


@pytest.mark.parametrize(
    ("other", "host", "problem"),
    [
        ({"during": ClientFigures(failed=1)}, {}, "requests failed: 1"),
        ({"during": ClientFigures(refused=2)}, {}, "requests were refused: 2"),
        ({}, {"is_outvoted": False}, "the lie was not outvoted"),
        ({}, {"isolated_ms": None}, "the cell did not identify s1.g1 as faulty"),
        ({}, {"outcome": "timed_out"}, "redundancy was not restored"),
    ],
)
def test_each_failure_means_not_masked(other: dict[str, Any], host: dict[str, Any], problem: str) -> None:
    report = report_of({0: replace(OTHER, **other), 1: replace(HOST, **host)}, 1)
    assert (report.is_masked, report.problems) == (False, [problem])
    assert "NOT MASKED" in summary_lines(report)[0]


def test_a_silent_server_may_hide_failed_requests() -> None:
    assert not report_of({1: HOST}, 1, silent=[0]).is_masked


def test_a_reason_that_quotes_a_domain_stays_text() -> None:
    assert "\x1b" not in "".join(summary_lines(report_of({1: replace(HOST, verdict="\x1b[2J")}, 1)))
