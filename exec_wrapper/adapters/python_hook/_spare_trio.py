"""Makes Trio run its tasks in the same order on all replicas."""

import random
from typing import Any


class _FixedOrder(random.Random):
    """Trio draws the order of its tasks in each turn of the loop, and replicas differ in their number of turns."""

    def random(self) -> float:
        return 0.0


def fix_order(core: Any) -> None:
    """Adapt the module `trio._core._run`."""
    core._r = _FixedOrder(0)
