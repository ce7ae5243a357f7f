"""The replication modes of a cell: SPARE, and the two baselines that it is measured against.

| | `spare` | `crash` | `appbft` |
| --- | --- | --- | --- |
| servers | f + 1 | f + 1 | 2f + 1 |
| domains per server | one active, one passive | one active | one active |
| equal votes needed | `T` | 1, the local one | f + 1 |
| updates | produced, voted on, buffered for the passive replica | none | none |
| faults tolerated | f of any kind | f crashes | f of any kind |

A `Mode` is created once from the configuration. Other code asks for the property that it depends on (`is_voting`,
`has_passive_replicas`, ...) and never compares mode names.

In `pbft` and `rebft` a whole server may lie. They have their own core, `replica_manager.byzantine`. It also runs
`minbft` and `reminbft`, which need a TPM in each host, and `f` servers fewer. Whatever is said of the first two modes
applies to all four, unless it names the others.

Source: SPARE §4.11.1.
"""

from dataclasses import dataclass
from typing import Literal, assert_never

from replica_manager.protocol.roles import Role, stability_threshold

ModeName = Literal["spare", "crash", "appbft", "pbft", "rebft", "minbft", "reminbft"]
ByzantineMode = Literal["pbft", "rebft", "minbft", "reminbft"]
Determinism = Literal["strict", "best-effort"]
BASELINES: tuple[ModeName, ...] = ("crash", "appbft")
BYZANTINE_MODES: tuple[ByzantineMode, ...] = ("pbft", "rebft", "minbft", "reminbft")
TPM_MODES: tuple[ByzantineMode, ...] = ("minbft", "reminbft")
PASSIVE_SERVER_MODES: tuple[ByzantineMode, ...] = ("rebft", "reminbft")


@dataclass(frozen=True, slots=True)
class Mode:
    """How a cell replicates."""

    name: ModeName
    f: int
    """Faults tolerated."""
    server_count: int
    first_roles: tuple[Role, ...]
    """The roles of the domains with which a server starts or joins."""
    is_voting: bool
    """Whether servers compare their domains' results. Otherwise each uses the result of its own domain."""
    fixed_threshold: int | None = None
    """Number of equal votes needed regardless of departures; None if `T` depends on the servers that have left."""
    is_best_effort: bool = False
    """Whether correct domains may differ on a request (docs/serve/environment.md#when-replicas-differ). Only in the
    mode `spare`."""

    @property
    def has_passive_replicas(self) -> bool:
        """Whether the cell has passive replicas. Only then are updates produced, voted on and buffered.

        Without them no domain can be activated, so there are no rounds, no in-place repair and no proactive recovery.
        """
        return Role.PASSIVE in self.first_roles

    @property
    def determinism(self) -> Determinism:
        """The value of the `determinism` setting that selects this mode."""
        return "best-effort" if self.is_best_effort else "strict"

    @property
    def is_baseline(self) -> bool:
        """Whether this mode exists only for comparison in benchmarks."""
        return self.name in BASELINES

    def threshold(self, f_prime: int, *, has_unfenced_departure: bool) -> int:
        """Return how many equal votes make a sequence number stable."""
        if self.fixed_threshold is not None:
            return self.fixed_threshold
        return stability_threshold(f_prime, has_unfenced_departure=has_unfenced_departure)

    def extra_active(self, configured: int) -> int:
        """Return how many domains should be active beyond the threshold.

        In a baseline mode all domains are active, whatever is configured.
        """
        return configured if self.fixed_threshold is None else self.server_count - self.fixed_threshold


def mode_of(name: ModeName, f: int, determinism: Determinism = "strict") -> Mode:
    """Return the mode `name` for `f` faults."""
    match name:
        case "spare":
            is_best_effort = determinism == "best-effort"
            return Mode(name, f, f + 1, (Role.ACTIVE, Role.PASSIVE), is_voting=True, is_best_effort=is_best_effort)
        case "crash":
            return Mode(name, f, f + 1, (Role.ACTIVE,), is_voting=False, fixed_threshold=1)
        case "appbft" | "minbft" | "reminbft":
            return Mode(name, f, 2 * f + 1, (Role.ACTIVE,), is_voting=True, fixed_threshold=f + 1)
        case "pbft" | "rebft":
            return Mode(name, f, 3 * f + 1, (Role.ACTIVE,), is_voting=True, fixed_threshold=f + 1)
        case _:
            assert_never(name)
