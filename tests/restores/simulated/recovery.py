"""A recovery in the default mode: SPARE's cell state decides, on the entries that two servers would order."""

import random
from collections.abc import Callable, Iterator

from agreement.paxos.messages import ServerLeft
from replica_manager.core.cell.effects import RecoveryEnded
from replica_manager.core.cell.entries import (
    CellEntry,
    DomainReady,
    NextBooted,
    RecoveryBegun,
    RecoveryPoint,
    Stopped,
    Switch,
)
from replica_manager.core.cell.recoveries import LIGHTWEIGHT
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import RECOVERY
from replica_manager.protocol.identifiers import domain_id
from replica_manager.protocol.status import EndedRecovery
from replica_manager.protocol.version import NEWEST_VERSION
from tests.replica_manager.core.cell.ordered_cell import OrderedCell


def recover(draw: random.Random, renew: Callable[[int], None], *, loses_server: bool) -> EndedRecovery:
    """Call `renew` for each server that switches. With `loses_server`, server 1 leaves before its switch."""
    cell = OrderedCell()
    cell.state.version = NEWEST_VERSION
    steps_left, effects = draw.randrange(8) if loses_server else -1, []
    entries = _entries(cell.state, renew)
    while not (ended := next((one for one in effects if isinstance(one, RecoveryEnded)), None)):
        effects = cell.order(next(entries) if steps_left else ServerLeft(1, True))
        steps_left -= 1
    return EndedRecovery(ended.number, ended.kind, ended.renewed, {str(one): why for one, why in ended.given_up})


def _entries(state: CellState, renew: Callable[[int], None]) -> Iterator[CellEntry]:
    yield RecoveryBegun(LIGHTWEIGHT, 1, 1)
    for server in filter(state.is_live, (0, 1)):
        yield NextBooted(domain_id(server, 3), 1)
    yield RecoveryPoint(RECOVERY, state.sequence, 1)
    for server in filter(state.is_live, (0, 1)):
        yield DomainReady(domain_id(server, 3), state.open_point, state.sequence)
    for server in filter(state.is_live, (0, 1)):
        renew(server)
        yield Switch(domain_id(server, 3), state.sequence)
        yield Stopped(domain_id(server, 1), "replaced", 0, 0)
