"""Keeps the schedules of seeds that tests name because they reach a rare situation.

Every frame draws a delay from the run's random generator, so one frame fewer changes the rest of the run.
"""

from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.membership.version_upgrade import VersionUpgrade
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.member_state import MemberState
from tests.simulation.cell.canary import in_part
from tests.simulation.cell.server import SimulatedServer


class _WithoutCommands(RequestLog):
    def is_command(self, sequence: int) -> bool:
        return False


class _OrdersAtOnce(VersionUpgrade):
    def reach_floor(self, now_ms: int, member_state: MemberState, output: CoreOutput) -> None:
        if member_state is MemberState.SERVING:
            self.maybe_raise(now_ms, output)


def with_early_start(server: SimulatedServer) -> None:
    """The first entries do not wait for the floor (V4), which the cell reaches beside them in its first moments."""
    server.awaits_floor = False
    in_part("upgrade", _OrdersAtOnce)(server)


def with_empty_batches(server: SimulatedServer) -> None:
    """Like `with_early_start`. Active domains also get a harmless empty batch of updates for a stable command."""
    with_early_start(server)
    in_part("requests", _WithoutCommands)(server)
