"""Keeps the schedules of seeds that tests name because they reach a rare situation.

Every frame draws a delay from the run's random generator, so one frame fewer changes the rest of the run.
"""

from replica_manager.core.execution.request_log import RequestLog
from tests.simulation.cell.canary import in_part


class _WithoutCommands(RequestLog):
    def is_command(self, sequence: int) -> bool:
        return False


with_empty_batches = in_part("requests", _WithoutCommands)
"""Active domains receive an empty batch of updates for a stable command, as in release 0.1.0. Both ways are correct."""
