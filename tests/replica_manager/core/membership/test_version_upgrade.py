"""The lowest server raises the protocol version once every member of the complete cell supports a newer one."""

import pytest

from agreement.identifiers import MemberId
from replica_manager.core.cell.entries import CellEntry, VersionRaised, decode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.membership.version_upgrade import RAISE_AGAIN_MS, VersionUpgrade
from replica_manager.core.output import CoreOutput

PEER, WITNESS = MemberId.server(1), MemberId.witness(0)


def connected(cell: CellState, server: int = 0, version: int = 3) -> VersionUpgrade:
    upgrade = VersionUpgrade(server, 1, 3, cell, 0)
    for member in upgrade.others:
        upgrade.on_up(member, version)
    return upgrade


def proposed(upgrade: VersionUpgrade, now_ms: int) -> list[CellEntry]:
    output = CoreOutput()
    upgrade.maybe_raise(now_ms, output)
    return [decode_entry(proposal) for proposal in output.proposals]


def test_the_common_version_is_the_lowest_of_all_and_unknown_while_a_member_is_disconnected() -> None:
    upgrade = VersionUpgrade(0, 1, 3, CellState(1, 10), 0)
    assert (upgrade.others, upgrade.common) == ({PEER, WITNESS}, 0)
    for member, version, common in ((PEER, 4, 0), (WITNESS, 2, 2), (WITNESS, 4, 3)):
        upgrade.on_up(member, version)
        assert upgrade.common == common
    upgrade.on_down(PEER)
    assert upgrade.common == 0


def test_a_server_without_other_members_supports_its_own_newest_version() -> None:
    assert VersionUpgrade(0, 0, 3, CellState(0, 10), 0).common == 3


def test_the_raise_is_repeated_until_it_is_delivered() -> None:
    cell = CellState(1, 10)
    upgrade = connected(cell)
    assert proposed(upgrade, 0) == [VersionRaised(3, 0)]
    assert proposed(upgrade, 1) == proposed(upgrade, RAISE_AGAIN_MS - 1) == []
    assert proposed(upgrade, RAISE_AGAIN_MS) == [VersionRaised(3, 0)]
    cell.version = 3
    assert proposed(upgrade, 10 * RAISE_AGAIN_MS) == []


@pytest.mark.parametrize(("server", "is_complete"), [(1, True), (0, False)])
def test_only_the_lowest_server_of_a_complete_cell_raises_the_version(server: int, is_complete: bool) -> None:
    cell = CellState(1, 10)
    cell.members[1].is_live = is_complete
    assert proposed(connected(cell, server), 0) == []
