"""Logs of several servers are compared position by position, as far as each claims to know."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from replica_manager.admin.audit.changes import changes_of, generations_of
from replica_manager.admin.audit.comparison import compare
from replica_manager.records.audit.chain import (
    CHANGES_DROPPED,
    GENESIS,
    LINE_TORN,
    LOG_OPENED,
    NOTED_KINDS,
    ROLES_READ,
    AuditRecord,
    encode,
    read_chain,
)
from tests.replica_manager.records.audit.logs import FILLED, RETIRED, STARTING, Change, ServerLog, cell_at

SECOND_US = 1_000_000
LATER_US = 1_700_000_000_000_000 + 3600 * SECOND_US
DEMOTED: Change = ("role_changed", {"domain": "s0.g1", "role": "passive", "reason": "demoted", "sequence": 9})


@pytest.fixture
def logs(tmp_path: Path) -> list[ServerLog]:
    """Logs of three servers."""
    return [ServerLog(tmp_path, server) for server in range(3)]


def differences(logs: Sequence[ServerLog], now_us: int = LATER_US) -> Sequence[str]:
    """Compare the logs that there are."""
    return compare({log.server: log.chain for log in logs if log.path.exists()}, now_us)


def joined(sequence: int, *live: int) -> Change:
    data = {"live_servers": live, "f_prime": 1, "threshold": 2, "left_server": None, "sequence": sequence}
    return ("membership_changed", data)


def left(sequence: int, server: int, *live: int) -> Change:
    data = {"live_servers": live, "f_prime": 0, "threshold": 2, "left_server": server, "sequence": sequence}
    return ("membership_changed", data)


def suspected(sequence: int) -> Change:
    return ("domain_suspected", {"domain": "s1.g1", "reason": "late", "sequence": sequence})


def test_equal_logs_agree_at_whatever_times_they_were_written(logs: list[ServerLog]) -> None:
    """Times, restarts and a server's local records are not compared."""
    logs[1].now_us += 5000
    logs[0].run(RETIRED, STARTING, ("vote_contradicts", {"domain": "s0.g1", "sequence": 4}))
    logs[0].run(FILLED, standing="returning")
    for log in logs[1:]:
        log.run(RETIRED, STARTING, FILLED)
    assert differences(logs) == []


def test_a_contradiction_names_both_servers_and_their_records(logs: list[ServerLog]) -> None:
    """Each log is a valid chain."""
    logs[0].run(RETIRED, FILLED)
    logs[1].run(DEMOTED, FILLED)
    logs[2].run(RETIRED, FILLED)
    (words,) = differences(logs)
    assert words == (
        "position 9: server 0, server 2 recorded (role changed: domain s0.g1, reason convicted: differs, role retired);"
        " server 1 recorded (role changed: domain s0.g1, reason demoted, role passive)"
    )


def test_a_change_that_one_log_lacks_between_others_is_missing(logs: list[ServerLog]) -> None:
    """A forged log without the change is a valid chain."""
    logs[0].run(RETIRED, STARTING, FILLED)
    logs[1].run(RETIRED, FILLED)
    assert len(differences(logs)) == 1
    assert "server 1 recorded nothing" in differences(logs)[0]
    assert differences(logs)[0].startswith("position 12: server 0 recorded")


def test_several_changes_at_one_position_are_compared_as_a_whole(logs: list[ServerLog]) -> None:
    """When a server leaves, its domains change their roles at the same position."""
    more: Change = ("role_changed", {"domain": "s1.g1", "role": "retired", "reason": "server 1 left", "sequence": 20})
    logs[0].run(more, left(20, 1, 0))
    logs[1].run(left(20, 1, 0))
    assert len(differences(logs)) == 1


def test_changes_that_a_snapshot_covered_are_not_expected(logs: list[ServerLog]) -> None:
    """The log of a joining server records the gap, and the comparison resumes after it."""
    logs[0].run(RETIRED, STARTING, FILLED, suspected(30), suspected(40))
    learner = logs[1].start("learning")
    learner.skip_to(cell_at(25))
    learner.note(*suspected(40))
    learner.close()
    assert [words.partition(":")[0] for words in differences(logs)] == ["position 30"]


def test_after_a_loss_that_the_operator_accepted_positions_may_have_other_contents(logs: list[ServerLog]) -> None:
    """After `cell up --accept-loss`, the positions continue from the end of a shorter log."""
    logs[0].run(RETIRED, suspected(10))
    logs[1].run(RETIRED)
    for log in logs[:2]:
        it = log.start("returning", is_loss=True)
        it.note("domain_suspected", {"domain": "s0.g2", "reason": "late", "sequence": 10})
        it.note(*suspected(11 + log.server))
        it.note(*FILLED)
        it.close()
    assert [words.partition(":")[0] for words in differences(logs)] == ["position 11", "position 12"]


def test_a_log_that_ends_early_is_reported_if_its_server_is_live(logs: list[ServerLog]) -> None:
    """The log may be truncated, or its server may have been killed. The message names both causes."""
    logs[0].run(RETIRED, STARTING, FILLED)
    logs[1].kill(RETIRED)
    (words,) = differences(logs)
    assert words == (
        "the log of server 1 ends at position 9, but that of server 0 continues to 15: the log was truncated,"
        " or server 1 was killed and has not restarted"
    )
    assert differences(logs, now_us=0) == [words], "dates from a clock that was ahead hide nothing"


def close_in_order(log: ServerLog) -> None:
    log.run(RETIRED)


def be_gone(log: ServerLog) -> None:
    log.kill(RETIRED)


@pytest.mark.parametrize(
    ("end", "others"),
    [
        (close_in_order, [RETIRED, STARTING]),
        (be_gone, [RETIRED, STARTING, left(20, 1, 0, 2)]),
        (be_gone, [RETIRED]),
    ],
    ids=["it ended in good order", "it left later", "nothing came behind"],
)
def test_nothing_is_expected_of_a_server_that_is_known_to_be_away(
    logs: list[ServerLog], end: Callable[[ServerLog], None], others: list[Change]
) -> None:
    logs[0].run(*others)
    end(logs[1])
    assert differences(logs) == []


def test_a_server_that_rejoined_is_compared_from_there_on(logs: list[ServerLog]) -> None:
    logs[0].run(RETIRED, left(20, 1, 0, 2), joined(30, 0, 1, 2), suspected(40))
    logs[1].kill(RETIRED)
    assert len(differences(logs)) == 1


def test_a_lag_of_a_few_seconds_is_no_contradiction(logs: list[ServerLog]) -> None:
    """In a running cell, one server is ahead, and another may have written only part of a position."""
    logs[0].run(RETIRED, STARTING, ("domain_suspected", {"domain": "s1.g1", "reason": "late", "sequence": 12}))
    logs[1].kill(RETIRED, STARTING)
    assert differences(logs, logs[1].now_us + SECOND_US // 2) == []
    assert len(differences(logs)) == 1


def test_each_bootstrap_of_a_cell_is_compared_separately(logs: list[ServerLog]) -> None:
    """After `--fresh`, positions begin again. A failed start does not count as a bootstrap."""
    logs[0].run(RETIRED, FILLED)
    logs[0].run()
    logs[0].run(DEMOTED, FILLED)
    logs[1].run(RETIRED, FILLED)
    logs[1].run(DEMOTED, FILLED)
    assert differences(logs) == []


JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**63) | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=5,
)
KEYS = st.sampled_from(
    ("since", "through", "live_servers", "roles", "standing", "is_loss_accepted", "offset", "bytes", "domain", "role")
)
RECORDS = st.tuples(
    st.sampled_from(sorted(NOTED_KINDS | {ROLES_READ, LOG_OPENED, LINE_TORN, CHANGES_DROPPED, "of a later version"})),
    st.integers(-1, 20),
    st.dictionaries(KEYS, JSON, max_size=6),
)


@pytest.mark.long
@given(st.lists(RECORDS, max_size=6), st.lists(RECORDS, max_size=6))
@example([("membership_changed", 0, {"since": None, "through": None, "live_servers": True})], [])
@settings(max_examples=100, deadline=None)
def test_records_of_any_content_are_read(
    first: list[tuple[str, int, dict[str, Any]]], second: list[tuple[str, int, dict[str, Any]]]
) -> None:
    """Anyone who can write the file can compute its hashes, so no content may crash the reader."""
    chains = {}
    for server, rows in enumerate((first, second)):
        content, previous = b"", GENESIS
        for number, (kind, position, data) in enumerate(rows, 1):
            line, previous = encode(AuditRecord(number, 1, server, kind, position, data), previous)
            content += line
        chains[server] = read_chain(content, server)
        assert len(chains[server].records) == len(rows)
    compare(chains, LATER_US)
    changes_of(chains)
    generations_of(chains)


def test_a_recent_command_does_not_hide_a_contradiction(logs: list[ServerLog]) -> None:
    """Fetching a log is itself a recorded command, so the newest record is often one."""
    logs[0].run(RETIRED)
    logs[1].run(DEMOTED)
    chains = {log.server: log.chain for log in logs[:2]}
    before = compare(chains, LATER_US)
    for server, chain in chains.items():
        chain.records.append(AuditRecord(99, LATER_US, server, "command", 0, {"method": "read_log"}))
    assert before
    assert compare(chains, LATER_US)[: len(before)] == before
