"""`spare cell reconfigure` while server 3 claims to need a key, and does not come back."""

from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from agreement.pbft.membership import Membership
from replica_manager.admin.byzantine import reconfiguration
from replica_manager.admin.byzantine.orders import current_membership
from replica_manager.protocol.control_errors import ControlError, RequestRefused
from tests.replica_manager.admin.byzantine.fake_servers import FakeByzantineCell, report_of


@pytest.fixture
def epochs(cell: FakeByzantineCell, monkeypatch: pytest.MonkeyPatch) -> list[Membership]:
    """Return the memberships so far. Each command takes effect at once."""
    found = [current_membership(cell.config)]
    monkeypatch.setattr(reconfiguration, "current_membership", lambda _: found[-1])
    monkeypatch.setattr(reconfiguration, "give_command", lambda _, __, command: found.append(command.membership))
    cell.servers[3].answers["status"] = report_of(3, state="learning", needs_key=True)
    return found


def reconfigure(cell: FakeByzantineCell, **changes: Any) -> Sequence[str]:
    config, told = replace(cell.config, byzantine=replace(cell.config.byzantine, **changes)), list[str]()
    steps = reconfiguration.reconfigure(config, told.append, 0)
    assert sum(line.startswith("warning: server 3 ") for line in told) == 1, told
    return steps


@pytest.mark.parametrize("is_copied", [False, True])
def test_a_change_goes_on_without_a_usable_key(
    cell: FakeByzantineCell, epochs: list[Membership], is_copied: bool
) -> None:
    cell.servers[3].answers["new_key"] = msgspec.to_builtins(epochs[0].server_keys[0]) if is_copied else None
    assert reconfigure(cell, clients=["proxy", "other"]) == ["add the client other"]
    assert (epochs[-1].servers, len(epochs[-1].clients)) == (epochs[0].servers, 2)


def test_a_change_goes_on_while_the_server_stays_behind(cell: FakeByzantineCell, epochs: list[Membership]) -> None:
    assert len(reconfigure(cell, checkpoint_slots=7)) == 2
    assert epochs[-1].server_keys[3] != epochs[0].server_keys[3]
    assert epochs[-1].rules != epochs[0].rules


@pytest.mark.parametrize("has_key", [False, True])
def test_no_step_is_taken_whose_quorum_needs_that_server(
    cell: FakeByzantineCell, epochs: list[Membership], has_key: bool
) -> None:
    if not has_key:
        cell.servers[3].answers["new_key"] = None
    with pytest.raises(RequestRefused, match="would be no quorum"):
        reconfigure(cell, weights=[1, 1, 1, 2])
    assert epochs[-1].weights == epochs[0].weights


@pytest.mark.parametrize("has_key", [False, True])
@pytest.mark.usefixtures("epochs")
def test_a_requested_refresh_still_fails(cell: FakeByzantineCell, has_key: bool) -> None:
    if not has_key:
        cell.servers[3].answers["new_key"] = None
    with pytest.raises(ControlError, match="is learning" if has_key else "invalid answer"):
        reconfiguration.refresh_keys(cell.config, ["s3"], print, 0)
