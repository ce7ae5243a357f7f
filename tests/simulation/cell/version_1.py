"""The known defects of protocol version 1, which the simulator lets pass in exactly these situations.

They cannot be fixed: servers of different releases must come to the same cell state.

- A restart trusts any reported cursor, so one faulty domain can disrupt it. The simulator corrects impossible cursors.
- When a server leaves, a domain on an unproven image is retired even if the cell then stops. Only safety is checked
  meanwhile.
- A domain under repair when a roll-out ends keeps the old image, which the simulator accepts. That domain cannot read a
  newer state format, and may crash.
"""

from typing import TYPE_CHECKING

from replica_manager.core.manager import ManagerCore
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.reasons import UNPROVEN
from replica_manager.protocol.roles import Role

if TYPE_CHECKING:
    from tests.simulation.cell.history import History

ROLL_OUT_ENDS = ("roll_out_complete", "rolled_back", "roll_out_incomplete")


def believes_any_cursor(core: ManagerCore) -> bool:
    """Whether a domain's Hello belongs to a restart at version 1."""
    return core.cell.version == 1 and core.parts.membership.is_coming_back


def has_missed_a_roll_out(core: ManagerCore, history: History, domain: DomainId) -> bool:
    """Whether a roll-out at version 1 ended while this domain was being booted or filled."""
    if core.cell.version != 1:
        return False
    is_under_way = False
    for server, kind, data in history.core_events:
        if server != int(server_of(domain)):
            continue
        if kind in ROLL_OUT_ENDS and is_under_way:
            return True
        if kind == "repair_began" and data["domain"] == domain:
            is_under_way = True
        if kind == "role_changed" and data["domain"] == domain and data["role"] != Role.STARTING.value:
            is_under_way = False
    return False


def has_retired_too_many(core: ManagerCore, voter_count: int) -> bool:
    """Whether a departure at version 1 retired a domain on an unproven image, and too few voters are left."""
    cell = core.cell
    if cell.version != 1 or voter_count >= cell.threshold or len(cell.live_servers) == cell.mode.server_count:
        return False
    return any(record.reason == UNPROVEN for record in cell.domains.values())
