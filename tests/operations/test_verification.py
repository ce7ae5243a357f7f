"""A backup is verified only if it loads, and a checkpoint succeeds only if it loses no domain."""

from collections.abc import Callable
from pathlib import Path

import pytest

from exec_wrapper.examples.key_value_commands import encode_delete
from replica_manager.protocol.requests import Outcome
from tests.operations.fragile_service import FORGOTTEN, UNAPPLIABLE, UNLOADABLE
from tests.operations.live_cell import LiveCell
from tests.tiers import long

pytestmark = pytest.mark.slow

SERVICE = "tests.operations.fragile_service"
ONLY_ONE = ("--keep-last", "1", "--keep-daily", "0", "--keep-weekly", "0")
MODES = ["spare", long("rebft")]


@pytest.mark.long
@pytest.mark.parametrize("mode", MODES)
def test_a_backup_that_does_not_load_is_kept_and_costs_no_older_one(
    make_cell: Callable[..., LiveCell], mode: str
) -> None:
    cell = make_cell(service=SERVICE, mode=mode, crash_ms=30_000)
    cell.ok("cell", "up")
    directory, exported = str(cell.directory / "backups"), cell.directory / "shop.state"
    good = cell.json("backup", directory, *ONLY_ONE)
    assert (good["verified"], good["load"]) == (True, "verified")
    assert "verified: a fresh instance loaded it" in cell.ok("state", "export", str(exported))

    cell.put_and_get(UNLOADABLE)
    bad = cell.json("backup", directory, *ONLY_ONE, code=1)
    assert (bad["verified"], bad["deleted"], Path(bad["file"]).exists()) == (False, [], True)
    assert "a row violates a constraint" in bad["load_problem"]
    code, _, err = cell.spare("restore", directory)
    assert (code, f"to go back further, restore {good['file']}" in err) == (1, True), err

    cell.ask_for(encode_delete(UNLOADABLE), Outcome.ANSWERED)
    cell.put_and_get(FORGOTTEN)
    before = exported.read_bytes()
    lossy = cell.json("state", "export", str(exported), "--overwrite", code=1)
    assert f"instead of {lossy['digest']}" in lossy["load_problem"]
    assert (exported.read_bytes(), Path(lossy["file"]).exists()) == (before, True)

    listed = cell.json("backup", directory, *ONLY_ONE, "--verify", code=1)
    assert listed["verified"] is False
    assert [(one["verified"], one["kept_as"]) for one in listed["backups"]] == [
        (True, ["last"]),
        (False, ["unloadable"]),
    ]


@pytest.mark.long
@pytest.mark.parametrize(("mode", "passive"), [("spare", ["s0.g2", "s1.g2"]), ("rebft", ["s3.g1"])])
def test_a_checkpoint_names_the_passive_replicas_that_die_of_it(
    make_cell: Callable[..., LiveCell], mode: str, passive: list[str]
) -> None:
    cell = make_cell(service=SERVICE, mode=mode, crash_ms=30_000)
    cell.ok("cell", "up")
    assert cell.json("checkpoint")["lost"] == {}
    cell.put_and_get(UNAPPLIABLE)
    code, out, err = cell.spare("checkpoint")
    assert (code, "all equal" in out) == (3, False), out + err
    assert f"INCOMPLETE without {', '.join(passive)}\n" in out


@pytest.mark.long
def test_a_checkpoint_is_incomplete_while_replicas_that_died_earlier_are_not_replaced(
    make_cell: Callable[..., LiveCell],
) -> None:
    cell = make_cell(service=SERVICE, crash_ms=30_000)
    cell.ok("cell", "up")
    cell.put_and_get(UNLOADABLE)
    cell.put_and_get(UNAPPLIABLE)
    assert set(cell.json("checkpoint", code=3)["lost"]) == {"s0.g2", "s1.g2"}
    again = cell.json("checkpoint", code=3)
    assert (sorted(again["digests"]), again["lost"], again["complete"]) == (["s0.g1", "s1.g1"], {}, False)
