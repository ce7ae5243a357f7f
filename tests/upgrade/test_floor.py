"""From every recorded log, a cell with a server out reaches the floor before it orders anything else (V4)."""

from dataclasses import replace
from typing import Any

import pytest

from agreement.changes import Change, Entry, ServerLeft
from replica_manager.core.cell.entries import NEWEST_TAG_OF_VERSION, TAG_BYTE, command_name
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.manager import ManagerCore
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import StatusMessage
from replica_manager.protocol.version import FLOOR_VERSION
from tests.replica_manager.core.lockstep_cell import core_settings, new_core
from tests.upgrade.recordings import VERSIONS, agreed_of, content, new_state

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("version", VERSIONS)]
ROUNDS = 6


class Stopped:
    """The live servers of a recorded cell that has lost a server. They restart."""

    def __init__(self, recorded: dict[str, Any], *, knows_log: bool) -> None:
        self.order: list[Entry | Change] = agreed_of(recorded)
        state = new_state(recorded)
        for sequence, agreed in enumerate(self.order, 1):
            apply(state, sequence, agreed)
        if len(state.live_servers) == state.mode.server_count:
            self.order.append(ServerLeft(0, False))
            apply(state, len(self.order), self.order[-1])
        self.stored_version = state.version
        self.stored_count = len(self.order)
        self.cores = {server: self._restarted(server, recorded) for server in state.live_servers}
        if knows_log:
            self._deliver()

    def _restarted(self, server: int, recorded: dict[str, Any]) -> ManagerCore:
        state = new_state(recorded)
        settings = replace(core_settings(server, state.f), mode=state.mode)
        return new_core(settings, 0, MemberState.RETURNING, state, run_id=10**15 + server)

    def _deliver(self) -> None:
        for core in self.cores.values():
            for sequence in range(core.cell.sequence + 1, len(self.order) + 1):
                core.deliver(sequence, self.order[sequence - 1])

    def run(self) -> list[Entry]:
        """Let the servers meet and propose; return the new entries."""
        for number in range(ROUNDS):
            for server, core in self.cores.items():
                for peer in set(core.cell.members) - {server}:
                    core.on_peer_message(peer, StatusMessage(MemberState.RESTARTING.value, 0), 0)
                core.on_timer(number * 50)
                self.order += [Entry(server, 1, 0, payload) for payload in core.take_output().proposals]
            self._deliver()
        return [one for one in self.order[self.stored_count :] if isinstance(one, Entry)]


@pytest.mark.parametrize("knows_log", [True, False], ids=["after the replay", "before the replay"])
def test_the_floor_comes_first_and_is_forced_only_below_it(version: int, knows_log: bool) -> None:
    """A server that has not replayed its log yet sees version 1, whatever the cell's version is."""
    for recorded in content(version, "orders"):
        cell = Stopped(recorded, knows_log=knows_log)
        entries = cell.run()
        names = [command_name(entry) for entry in entries]
        if cell.stored_version < FLOOR_VERSION:
            assert set(names[: names.index("VersionForced")]) == {"VersionRaised"}, f"seed {recorded['seed']}"
        else:
            assert all(entry.payload[TAG_BYTE] <= NEWEST_TAG_OF_VERSION[FLOOR_VERSION] for entry in entries)
        assert {core.cell.version for core in cell.cores.values()} == {FLOOR_VERSION}
        assert len({core.cell.full_digest() for core in cell.cores.values()}) == 1
        assert "RestartBegun" in names
        assert all(core.cell.restarting is not None for core in cell.cores.values())
