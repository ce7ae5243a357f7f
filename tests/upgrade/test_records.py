"""The record stores of a release open whole; `stored_records` describes them."""

import pytest

from exec_wrapper.examples.slow_records import encode_add
from tests.tiers import long
from tests.upgrade.recordings import versions_with
from tests.upgrade.stored_files import state_digests
from tests.upgrade.stored_records import BALANCES, mounted, tree_of
from tests.upgrade.stored_services import restore_service

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200), pytest.mark.parametrize("source", ["disks", long("backup")])]


def start(cell, source) -> None:
    if source == "disks":
        cell.ok("cell", "up")
    else:
        cell.ok("restore", str(cell.directory / "backup.state"), "--fresh", "--yes")


@pytest.mark.parametrize("version", versions_with("nfs.tar.xz"))
def test_files_keep_their_handles_attributes_and_content(make_cell, version, source) -> None:
    cell = make_cell()
    facts = restore_service(cell, version, "nfs")
    start(cell, source)
    with mounted(cell) as client:
        assert tree_of(client, client.root) == facts["tree"]
        many = client.lookup(client.root, "many")
        removed, *kept = client.listdir(many)
        client.remove(many, removed)
        client.create(many, "new")
        assert sorted(client.listdir(many)) == sorted([*kept, b"new"])
    assert len(set(state_digests(cell))) == 1


@pytest.mark.long
@pytest.mark.parametrize("version", versions_with("selective.tar.xz"))
def test_a_selective_cell_keeps_every_row(make_cell, version, source) -> None:
    cell = make_cell()
    restore_service(cell, version, "selective")
    start(cell, source)
    rows = BALANCES | {b"bank": 1000 - sum(BALANCES.values()), b"after the backup": int(source == "disks")}
    replies = cell.send(*(encode_add(key, 1) for key in rows))
    assert [int(reply[1:]) - 1 for reply in replies] == list(rows.values())
    assert len(set(state_digests(cell))) == 1
