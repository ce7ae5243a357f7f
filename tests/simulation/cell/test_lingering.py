"""The whole cell with passive replicas that keep running between frequent refreshes (M8), under every drawn fault."""

from dataclasses import fields, replace

import pytest

from replica_manager.core.execution.feed import FeedSettings
from tests.simulation.cell.options import Options, draw_options
from tests.simulation.cell.run import Run
from tests.simulation.seeds import tiered

pytestmark = pytest.mark.slow


class LingeringOptions(Options):
    def feed_settings(self) -> FeedSettings:
        return replace(super().feed_settings(), linger_ms=500)


@pytest.mark.parametrize("seed", tiered(test=1, long=12, release=60))
def test_every_rule_holds_while_passive_replicas_linger(seed: int) -> None:
    drawn = replace(draw_options(seed), refresh_updates_max=2)
    Run(seed, LingeringOptions(**{field.name: getattr(drawn, field.name) for field in fields(drawn)})).go()
