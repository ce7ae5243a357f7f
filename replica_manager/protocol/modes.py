"""The ways in which a cell replicates: SPARE, and the two baselines that it is measured against.

| | `spare` | `crash` | `appbft` |
| --- | --- | --- | --- |
| servers | f + 1 | f + 1 | 2f + 1 |
| domains per server | an active and a passive one | an active one | an active one |
| equal votes wanted | `T` | 1, the local one | f + 1 |
| updates | made, voted on, kept for the passive one | none | none |
| faults tolerated | f of any kind | f crashes | f of any kind |

A mode is a value that is made once from the configuration.  What differs is asked of it by what it is called for
(`is_voting`, `has_passive_replicas`, …); nobody else compares names of modes.

Source: SPARE §4.11.1; design "Baselines in the same code base".
"""

from dataclasses import dataclass
from typing import Literal, assert_never

from replica_manager.protocol.roles import Role, stability_threshold

ModeName = Literal["spare", "crash", "appbft"]
Determinism = Literal["strict", "best-effort"]
BASELINES: tuple[ModeName, ...] = ("crash", "appbft")


@dataclass(frozen=True, slots=True)
class Mode:
    """How a cell replicates."""

    name: ModeName
    f: int
    """Faults tolerated."""
    server_count: int
    first_roles: tuple[Role, ...]
    """Of the domains with which a server begins, and with which it joins."""
    is_voting: bool
    """Whether servers compare what their domains say.  Else each believes its own one."""
    fixed_threshold: int | None = None
    """Equal votes wanted, whoever has left; None: `T` follows from who has left."""
    is_best_effort: bool = False
    """Whether correct domains may differ on a request (`docs/best-effort.md`).  Only in the mode `spare`."""

    @property
    def has_passive_replicas(self) -> bool:
        """Whether there are passive domains: for them alone updates are made, voted on and kept.

        Without them there is nobody to step in, and so no rounds, no repair in place and no proactive recovery.
        """
        return Role.PASSIVE in self.first_roles

    @property
    def determinism(self) -> Determinism:
        """As the configuration names it."""
        return "best-effort" if self.is_best_effort else "strict"

    @property
    def is_baseline(self) -> bool:
        """Whether it is there to be measured against."""
        return self.name in BASELINES

    def threshold(self, f_prime: int, *, has_unfenced_departure: bool) -> int:
        """Return how many equal votes make a sequence number stable."""
        if self.fixed_threshold is not None:
            return self.fixed_threshold
        return stability_threshold(f_prime, has_unfenced_departure=has_unfenced_departure)

    def extra_active(self, configured: int) -> int:
        """Return how many domains are wanted active beyond the threshold.

        A baseline has nobody that could be sent to sleep: all are.
        """
        return configured if self.fixed_threshold is None else self.server_count - self.fixed_threshold

    # Alias for release 0.1.0.
    has_sleepers = has_passive_replicas


def mode_of(name: ModeName, f: int, determinism: Determinism = "strict") -> Mode:
    """Return the mode `name` for `f` faults."""
    match name:
        case "spare":
            is_best_effort = determinism == "best-effort"
            return Mode(name, f, f + 1, (Role.ACTIVE, Role.PASSIVE), is_voting=True, is_best_effort=is_best_effort)
        case "crash":
            return Mode(name, f, f + 1, (Role.ACTIVE,), is_voting=False, fixed_threshold=1)
        case "appbft":
            return Mode(name, f, 2 * f + 1, (Role.ACTIVE,), is_voting=True, fixed_threshold=f + 1)
        case _:
            assert_never(name)
