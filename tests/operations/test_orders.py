"""An operator's orders to a cell that runs."""

import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from replica_manager.admin.byzantine.operations import doubt_of_skip
from replica_manager.admin.operations import take_checkpoint
from replica_manager.deploy.machine.cell import kill_and_wait
from replica_manager.protocol.requests import Outcome
from replica_manager.state.export import export_state
from tests.operations.live_cell import LiveCell, live_cell
from tests.operations.poisonous_service import POISON

pytestmark = pytest.mark.slow


def roles(cell: LiveCell) -> dict[str, str]:
    """Return the role of every domain, as server 0 sees it."""
    return {row["domain"]: row["role"] for row in cell.ask(0).get("domains", ())}


@pytest.fixture(scope="module")
def shared_cell() -> Iterator[LiveCell]:
    with live_cell(
        service="tests.operations.poisonous_service", cell='held_requests = "wait"', crash_ms=30_000
    ) as cell:
        cell.ok("cell", "up")
        yield cell


@pytest.fixture
def cell(shared_cell: LiveCell) -> LiveCell:
    """A whole cell. Earlier tests may have replaced its domains."""
    shared_cell.wait("full redundancy", shared_cell.is_whole)
    return shared_cell


def test_domains_are_activated_and_retired_by_order(cell: LiveCell) -> None:
    """What the cell does afterwards is its own: the planner demotes, repair replaces; the history says why."""
    old, passive = cell.domain(0, "active"), cell.domain(1, "passive")
    assert f"{passive} is active" in cell.ok("activate", passive)
    cell.wait("the planner's demotion", lambda: sorted(roles(cell).values()).count("active") == 2)
    assert "is retired" in cell.ok("retire", old, "--reason", "its disk is old", "--yes")
    cell.wait_whole()
    assert roles(cell)[old] == "retired"
    assert cell.put_and_get().endswith(b"1")
    changes = json.loads(cell.ok("history", "-o", "json"))["changes"]
    assert [c["evidence"] for c in changes if (c["subject"], c["what"]) == (old, "retired")] == ["its disk is old"]
    code, _, err = cell.spare("activate", old)
    assert (code, "is retired, not passive" in err) == (1, True)
    code, _, err = cell.spare("retire", "s9.g9", "--yes")
    assert (code, "no domain s9.g9" in err) == (1, True)


@pytest.mark.long
def test_checkpoints_and_exports_wait_for_each_other_and_for_a_repair(cell, tmp_path) -> None:
    cell.put_and_get()
    newest = cell.newest_events()
    cell.ok("retire", cell.domain(0, "passive"), "--yes")
    with ThreadPoolExecutor(4) as pool:

        def is_repaired_after_a_round() -> bool:
            checkpoints = [pool.submit(take_checkpoint, cell.config, 300) for _ in range(3)]
            export = pool.submit(export_state, cell.config, tmp_path / "state", print, may_overwrite=True)
            assert all(checkpoint.result().is_equal for checkpoint in checkpoints)
            assert export.result()["parts"] > 0
            return bool(cell.events_since(newest, ["repaired"]))

        cell.wait("the repair", is_repaired_after_a_round)


@pytest.mark.long
def test_a_server_leaves_for_maintenance_and_joins_again(cell: LiveCell) -> None:
    """The keeper lets it be in between; the cell answers all the time; the last one may not leave."""
    starts = cell.events("member_started")
    assert "server 1 has left" in cell.ok("server", "leave", "1", "--yes")
    assert not cell.record("server 1").is_alive
    assert cell.put_and_get().endswith(b"1")
    code, _, err = cell.spare("server", "leave", "0", "--yes")
    assert (code, "the last server cannot leave" in err) == (1, True)
    assert cell.spare("status")[0] == 3
    assert "server 1 serves" in cell.ok("server", "join", "1")
    cell.wait_whole()
    assert cell.events("member_started") == starts
    assert "server 1 serves" in cell.ok("server", "join", "1")


def test_a_request_that_is_stable_cannot_be_resolved(cell: LiveCell) -> None:
    """Its client was told."""
    cell.put_and_get()
    code, _, err = cell.spare("resolve", "2", "--skip", "--yes")
    assert code == 1
    assert "sequence 2 is unchanged" in err


def test_a_poisonous_request_is_held_and_skipped_by_order(cell: LiveCell) -> None:
    """It ends every replica that executes it: an alarm, a sentence in the status, one command, and all is well."""
    cell.put_and_get()
    poisoned = threading.Thread(target=cell.ask_for, args=(POISON, Outcome.SKIPPED))
    poisoned.start()
    cell.wait("a held request", lambda: bool(cell.events("request_held")))
    sequence = cell.events("request_held")[0]["data"]["sequence"]
    assert "request_held" in cell.ok("events", "-k", "request_held")
    cell.wait(
        "a sentence in the status",
        lambda: f"request {sequence} crashed or hung too many domains and is quarantined" in cell.spare("status")[1],
    )
    code, _, err = cell.spare("resolve", str(sequence), "--skip")
    assert (code, "--yes" in err) == (2, True)
    assert cell.ok("resolve", str(sequence), "--skip", "--yes") == f"request {sequence}: skip\n"
    poisoned.join(60)
    assert not poisoned.is_alive()
    assert cell.put_and_get(b"after", b"7").endswith(b"7")
    cell.wait_whole()


@pytest.mark.long
def test_a_skip_after_a_crash_of_a_byzantine_cell_needs_a_flag(make_cell: Callable[..., LiveCell]) -> None:
    lines = 'held_requests = "wait"\nrestart = "never"'
    cell = make_cell(mode="pbft", service="tests.operations.poisonous_service", cell=lines)
    cell.ok("cell", "up")
    with pytest.raises(TimeoutError):
        cell.send(POISON, patience_s=2.0)
    cell.wait("the held request", lambda: bool(cell.events("request_held")))
    assert not doubt_of_skip(cell.config, 1)
    kill_and_wait([cell.manager_process(server) for server in cell.servers])
    for server in cell.servers:
        cell.start_member("server", server)

    def is_refused() -> bool:
        code, _, said = cell.spare("resolve", "1", "--skip", "--yes")
        assert code != 0
        return "has restarted since" in said

    cell.wait("the refusal", is_refused)
