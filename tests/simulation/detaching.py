"""Which reads a simulated domain detaches, and how it answers them later. Both simulators use this."""

import random

from exec_wrapper.protocol.wire import FromWrapper, Read, ReadDetached, ToWrapper
from tests.simulation.fake_domain import FakeDomain

DETACHED_MAX = 10
SLOW_US = 150_000
"""The longest time for a detached read on the fastest replica. Another may take twice as long."""


def share_of(seed: int) -> float:
    """Return the share of slow reads in a run."""
    return random.Random(f"detached {seed}").choice((0.1, 0.3, 1.0)) if seed % 4 == 3 else 0.0


def is_slow(domain: FakeDomain, frame: ToWrapper, share: float) -> bool:
    """Return whether a domain detaches this frame. The read's seed decides, so all domains with room agree."""
    has_room = not domain.is_blocked and len(domain.detached) < DETACHED_MAX
    return isinstance(frame, Read) and has_room and frame.seed[0] < 256 * share


class SlowRead:
    """A detached read. Its answer is fixed when it begins."""

    def __init__(self, domain: FakeDomain, read: Read, answers: list[FromWrapper], draw: random.Random) -> None:
        self._domain, self._read, self._answers, self._draw = domain, read, answers, draw
        domain.detached += answers
        self.frame = ReadDetached(read.token)
        self.duration_us = int(SLOW_US * (1 + read.seed[1]) / 256 * draw.uniform(1, 2))

    def finish(self, *, is_faulty: bool) -> list[FromWrapper]:
        """Return the answers. A faulty domain may have kept no snapshot, may say nothing, or may detach it again."""
        for answer in self._answers:
            self._domain.detached.remove(answer)
        if not is_faulty:
            return self._answers
        return self._draw.choices((self._answers, [self._domain._read(self._read)], [], [self.frame]), (9, 9, 1, 1))[0]
