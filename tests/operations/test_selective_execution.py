"""A cell of real processes with selective execution, operated through the command line."""

import time
from collections.abc import Callable
from contextlib import closing

import pytest

from exec_wrapper.examples.slow_records import encode_add, encode_set, encode_transfer
from exec_wrapper.protocol.buckets import ALL_BUCKETS
from exec_wrapper.records.table import Table
from replica_manager.deploy.machine.cell import write_config
from tests.operations.live_cell import LiveCell

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]
SERVICE = "exec_wrapper.examples.slow_records"
SCRUBS = "\n[recovery]\nscrub_interval_s = 5"
PATIENT = "stall_start_ms = 5000\nelection_ms = 10000"
"""No server may step in merely because the machine is busy."""


def executions_of_a_round(cell: LiveCell) -> list[int]:
    """Pass an amount from one team to the other and back, in four requests. Return what each server has executed."""
    before = [one["counters"]["executions"] for one in cell.statuses()]
    there, back = encode_transfer(b"a", b"b", 5), encode_transfer(b"b", b"a", 7)
    replies = cell.send(there, encode_add(b"b", 2), back, encode_add(b"a", -2))
    assert [one[1:] for one in replies] == [b"ok", b"7", b"ok", b"5"]
    cell.wait("all results", lambda: len({one[key] for one in cell.statuses() for key in ("delivered", "stable")}) == 1)
    return [one["counters"]["executions"] - count for one, count in zip(cell.statuses(), before, strict=True)]


def switch(cell: LiveCell, old: str, new: str) -> None:
    cell.config = write_config(cell.file, cell.file.read_text().replace(f'"{old}"', f'"{new}"'))
    cell.ok("cell", "apply", "--yes")


def test_a_cell_switches_it_on_recovers_scrubs_restores_and_switches_it_off(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(
        mode="pbft", service=SERVICE, rest=PATIENT + SCRUBS, byzantine={"execution": "all", "checkpoint_slots": 5}
    )
    cell.ok("cell", "up")
    cell.send(encode_set(b"a", b"5", ALL_BUCKETS))
    switch(cell, "all", "selective")
    assert [executions_of_a_round(cell) for _ in range(3)] == [[2] * 4] * 3
    assert "share of requests executed: s0 50%  s1 50%  s2 50%  s3 50%" in cell.ok("status")
    assert [one["execution_share"] for one in cell.json("status")["servers"]] == [0.5] * 4

    assert cell.json("recover")["renewed"] == [0, 1, 2, 3]
    cell.wait("selective execution", lambda: executions_of_a_round(cell) == [2] * 4)
    since_s = time.time()
    cell.wait("a scrub on every server", lambda: all((one["last_scrub_s"] or 0) > since_s for one in cell.statuses()))
    assert cell.events("stepped_in", "replica_damaged", "results_contradicted", "link_shut_out", "internal_error") == []
    written = cell.json("backup", str(cell.directory / "backups"))
    cell.send(encode_set(b"a", b"lost"))
    cell.ok("restore", written["file"], "--fresh", "--yes")
    cell.down()
    cell.up()  # The disks are compared with the imported state.
    cell.wait("selective execution", lambda: executions_of_a_round(cell) == [2] * 4)

    switch(cell, "selective", "all")
    assert executions_of_a_round(cell) == [4] * 4
    assert list(cell.json("checkpoint")["digests"].values()) == [written["digest"]] * 4


def test_the_disks_of_a_stopped_cell_have_the_last_write(make_cell: Callable[..., LiveCell]) -> None:
    """Heartbeats are rare here, because each of them commits the write too."""
    rest = f"heartbeat_ms = 2000\n{PATIENT}"
    cell = make_cell(mode="pbft", service=SERVICE, rest=rest, byzantine={"execution": "selective"})
    cell.ok("cell", "up")
    cell.send(encode_set(b"a", b"last", ALL_BUCKETS))
    cell.wait("the delivery", lambda: len({one["delivered"] for one in cell.statuses()}) == 1)
    cell.down()
    values = []
    for path in sorted(cell.paths.state_dir.rglob("records-*[0-9].db")):
        with closing(Table(path.parent)) as table:
            values.append(table.get(b"a"))
    assert values == [b"last"] * 4


def test_a_service_without_labels_is_served_with_a_warning(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(mode="pbft", byzantine={"execution": "selective"})
    cell.ok("cell", "up")
    assert cell.put_and_get().endswith(b"1")
    assert "does not support selective execution" in cell.ok("status")
