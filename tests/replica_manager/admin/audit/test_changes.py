"""`spare history` shows every change once, and the generations of domains in order."""

from pathlib import Path

import pytest

from replica_manager.admin.audit.changes import changes_of, generations_of
from tests.replica_manager.records.audit.logs import FILLED, LEFT, RETIRED, STARTING, ServerLog, cell_at


@pytest.fixture
def logs(tmp_path: Path) -> list[ServerLog]:
    """Logs of two servers."""
    return [ServerLog(tmp_path, server) for server in range(2)]


def shown(logs: list[ServerLog]) -> list[tuple[str, str, tuple[int, ...]]]:
    changes = changes_of({log.server: log.chain for log in logs})
    return [(change.subject, change.what, change.servers) for change in changes]


def test_a_change_is_shown_once_with_the_servers_that_have_it(logs: list[ServerLog]) -> None:
    """Changes are ordered by their earliest record."""
    logs[1].now_us += 10
    logs[0].run(RETIRED, STARTING)
    logs[1].run(RETIRED, LEFT)
    assert shown(logs) == [
        ("s0.g1", "retired", (0, 1)),
        ("s0.g3", "starting", (0,)),
        ("cell", "server 1 left", (1,)),
    ]


def test_the_same_change_after_a_new_bootstrap_is_another_change(logs: list[ServerLog]) -> None:
    """After `--fresh`, positions and domain names repeat."""
    for log in logs:
        log.run(RETIRED)
        log.run(RETIRED, standing="returning")
        log.run(RETIRED)
    assert shown(logs) == [("s0.g1", "retired", (0, 1))] * 2


def test_notes_about_a_log_are_shown_for_each_server(logs: list[ServerLog]) -> None:
    for log in logs:
        log.kill()
        with log.path.open("ab") as file:
            file.write(b"torn")
        log.run(standing="returning")
    assert shown(logs) == [("log", "line torn", (0,)), ("log", "line torn", (1,))]


def test_generations_follow_each_other_with_their_last_role(logs: list[ServerLog]) -> None:
    """That includes the first domains, which no change records."""
    logs[0].run(RETIRED, STARTING, FILLED)
    found = generations_of({0: logs[0].chain})
    assert [(one.domain, one.role, one.reason) for one in found[0]] == [
        ("s0.g1", "retired", "convicted: differs"),
        ("s0.g2", "passive", "start of the cell"),
        ("s0.g3", "passive", "repaired"),
    ]
    assert found[0][2].first_us < found[0][2].since_us
    assert [one.domain for one in found[1]] == ["s1.g1", "s1.g2"]


def test_a_lagging_log_does_not_undo_a_role_change(logs: list[ServerLog]) -> None:
    """The position decides, not the order of reading."""
    logs[1].now_us += 1_000_000_000
    logs[0].run(RETIRED, STARTING, FILLED)
    logs[1].run(STARTING)
    found = generations_of({log.server: log.chain for log in logs})
    assert [one.role for one in found[0]] == ["retired", "passive", "passive"]


def test_generations_are_those_of_the_present_cell(logs: list[ServerLog]) -> None:
    """A joining server learns the earlier roles from a snapshot."""
    logs[0].run(STARTING)
    cell = cell_at(100)
    list(cell.table.begin(["s0.g7"], "to be filled", 90))
    log = logs[0].start()
    log.skip_to(cell)
    log.close()
    assert [one.domain for one in generations_of({0: logs[0].chain})[0]] == ["s0.g1", "s0.g2", "s0.g7"]


def test_a_join_names_the_server(logs: list[ServerLog]) -> None:
    role = {"domain": "s1.g3", "role": "active", "reason": "server 1 joined", "sequence": 20}
    join = {"live_servers": (0, 1), "f_prime": 1, "threshold": 2, "left_server": None, "sequence": 20}
    for log in logs:
        log.run(("role_changed", role), ("membership_changed", join))
    assert ("cell", "server 1 joined", (0, 1)) in shown(logs)
