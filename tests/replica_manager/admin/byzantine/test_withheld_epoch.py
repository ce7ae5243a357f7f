"""`f` has been raised to 2, and the only two servers that answer hide that epoch."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from replica_manager.admin.byzantine import operations
from replica_manager.admin.byzantine.orders import current_membership, give_command
from replica_manager.admin.byzantine.snapshots import Snapshot
from replica_manager.byzantine.messages import StateWanted
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import RequestRefused
from tests.replica_manager.admin.byzantine.fake_servers import FakeByzantineCell, report_of


@pytest.fixture
def raised(cell: FakeByzantineCell) -> Config:
    cell.stop(3)
    return replace(cell.config, cell=replace(cell.config.cell, f=2))


def test_two_equal_offers_are_no_snapshot(cell: FakeByzantineCell, raised: Config) -> None:
    cell.stop(2)
    with pytest.raises(RequestRefused, match="too few servers"):
        Snapshot(raised, 60, keeps_parts=True)


def test_two_servers_cannot_use_up_the_numbers_of_the_operator(cell: FakeByzantineCell, raised: Config) -> None:
    cell.stop(2)
    for server in (0, 1):
        cell.servers[server].answers["status"] = report_of(server, operator_number=2**52)
    assert give_command(raised, current_membership(raised), StateWanted(0, False).command) < 2**52


def test_two_servers_confirm_no_result_even_if_a_third_is_in_their_epoch(
    cell: FakeByzantineCell, raised: Config
) -> None:
    cell.servers[2].answers["explain"] |= {"outcome": ""}
    assert operations.explain(raised, 1)["outcome"] == "unconfirmed"


def test_the_trusted_membership_counts_even_if_the_cell_file_is_outdated(cell: FakeByzantineCell, monkeypatch) -> None:
    trusted = SimpleNamespace(f=2, epoch=1)
    monkeypatch.setattr("replica_manager.admin.cell_view.trusted_membership", lambda _keys: trusted)
    cell.stop(2)
    cell.stop(3)
    assert operations.explain(cell.config, 1)["outcome"] == "unconfirmed"
