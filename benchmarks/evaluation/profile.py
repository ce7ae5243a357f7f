"""The settings of `spare bench run`, and the built-in profiles `quick` and `full`. Does no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from benchmarks.harness.cell import Driver

Mode = Literal["alone", "crash", "appbft", "spare"]
MODES: Final[tuple[Mode, ...]] = ("alone", "crash", "appbft", "spare")
"""`alone` is the unreplicated service: one instance of the processes that a domain runs."""
ServiceName = Literal["rubis", "key-value"]
PassiveMode = Literal["suspended", "running"]
FaultKind = Literal["lie", "kill"]
Part = Literal["load", "scaling", "growth", "updates", "faults", "recovery"]
IMAGES_DATA_SET: Final = "tiny"
"""The data set in the images of virtual machines and containers."""
PARTS: Final[tuple[Part, ...]] = ("load", "scaling", "growth", "updates", "faults", "recovery")


@dataclass(frozen=True)
class Load:
    """The number of clients and their think time."""

    clients: int
    think_time_scale: float
    """Multiplies RUBiS's mean think time of 7 s. With 0, a client sends its next request as soon as it has a reply."""

    @property
    def is_saturating(self) -> bool:
        """Whether clients never pause."""
        return self.think_time_scale == 0

    @property
    def key(self) -> str:
        """The name used in journal keys."""
        return f"{self.clients}-{'saturated' if self.is_saturating else f'think-{self.think_time_scale:g}'}"


@dataclass(frozen=True)
class LatencySeries:
    """The settings of one series of faults in the fault benchmark."""

    passive_mode: PassiveMode
    updates_max: int
    samples: int
    fault: FaultKind = "lie"


@dataclass(frozen=True)
class Profile:
    """All settings that determine what is measured. They are stored in the journal's header."""

    name: str
    parts: tuple[Part, ...] = PARTS
    driver: Driver = "subprocess"
    service: ServiceName = "rubis"
    data_sets: tuple[str, ...] = ("tiny",)
    """The data sets of the auction site. Virtual machines and containers have only `tiny`."""
    modes: tuple[Mode, ...] = MODES
    faults: tuple[int, ...] = (1,)
    """Values of `f` under the main load."""
    batches: tuple[int, ...] = (100,)
    """Values of `U_max`, the number of updates per refresh. Figures are computed for the first one."""
    loads: tuple[Load, ...] = (Load(10, 0.1), Load(40, 0.1), Load(16, 0.0))
    rounds: int = 7
    up_ramp_s: float = 0.5
    session_s: float = 4.0
    timeline_s: float = 12.0
    """The length of one extra SPARE session whose CPU use is plotted over time. 0 omits it."""
    scaling_faults: tuple[int, ...] = (1, 2, 3)
    """Values of `f` for the key-value service. Its own cost is negligible, which isolates agreement and voting."""
    scaling_load: Load = Load(16, 0.0)
    scaling_rounds: int = 2
    """Few rounds suffice, because these figures have no target."""
    scaling_session_s: float = 1.0
    growth_sizes: tuple[int, ...] = (64, 1024, 8192, 32_768)
    """The request (and reply) sizes and the update sizes, in bytes. The values of `f` come from `scaling_faults`."""
    growth_payload_bytes: int = 1024
    """The size of requests and replies while `f` varies."""
    growth_states_mib: tuple[int, ...] = (4, 16, 64)
    """The state sizes for which a recovery is measured."""
    growth_clients: int = 16
    growth_rounds: int = 2
    """Few rounds suffice, because the comparisons with formulas have no target."""
    growth_session_s: float = 1.0
    update_batches_per_round: int = 1
    """Each batch has `batches[0]` updates. The same total number of updates is also applied one by one."""
    latency: tuple[LatencySeries, ...] = (
        LatencySeries("suspended", 100, 7),
        LatencySeries("running", 100, 7),
        LatencySeries("suspended", 500, 2),
    )
    crash_rounds: int = 7
    recovery_repeats: int = 1
    recoveries: int = 3
    """The number of recoveries per repeat."""
    recovery_interval_s: float = 5.0
    recovery_users: int = 16
    recovery_saturation_s: float = 4.0
    recovers_at_saturation: bool = False
    """Whether to also recover under saturating load. This takes minutes, and adds only a plot and failure counts."""

    @property
    def fault_service(self) -> ServiceName:
        """The service for fault injection. The auction site does not support it in child processes."""
        return "key-value" if self.driver == "subprocess" else self.service


QUICK: Final = Profile("quick")
"""Takes at most 20 minutes."""

FULL: Final = Profile(
    "full",
    data_sets=("small",),
    batches=(100, 200, 500),
    loads=(Load(50, 0.2), Load(100, 0.2), Load(200, 0.2), Load(32, 0.0)),
    up_ramp_s=5.0,
    session_s=60.0,
    timeline_s=240.0,
    scaling_rounds=7,
    scaling_session_s=10.0,
    scaling_load=Load(64, 0.0),
    growth_states_mib=(4, 16, 64, 256),
    growth_rounds=7,
    growth_session_s=8.0,
    update_batches_per_round=10,
    latency=tuple(
        LatencySeries(passive_mode, size, 15, fault)
        for passive_mode in ("suspended", "running")
        for size in (100, 200, 500)
        for fault in ("lie", "kill")
    ),
    crash_rounds=11,
    recovery_repeats=3,
    recoveries=3,
    recovery_interval_s=30.0,
    recovery_users=32,
    recovery_saturation_s=20.0,
    recovers_at_saturation=True,
)
"""Takes at most 8 hours."""

PROFILES: Final[Mapping[str, Profile]] = {profile.name: profile for profile in (QUICK, FULL)}


def adjusted(
    profile: Profile, *, clients: tuple[int, ...] = (), saturating_clients: int | None = None, **overrides: Any
) -> Profile:
    """Return the profile with the user's overrides applied. `None` and empty tuples override nothing.

    Args:
        clients: the numbers of clients for the loads with think time.
        saturating_clients: the number of clients for the load without think time.
        overrides: values for other fields of the profile.
    """
    paused = [load for load in profile.loads if not load.is_saturating]
    if clients:
        paused = [Load(count, paused[0].think_time_scale) for count in dict.fromkeys(clients)]
    full = [load for load in profile.loads if load.is_saturating]
    if saturating_clients is not None:
        full = [Load(saturating_clients, 0.0)]
    changes: dict[str, Any] = {"loads": (*paused, *full)}
    for name, value in overrides.items():
        if value is not None and value != ():
            # Remove duplicates but keep the order.
            changes[name] = tuple(dict.fromkeys(value)) if isinstance(value, tuple) else value
    if changes.get("driver", profile.driver) != "subprocess":
        changes["data_sets"] = (IMAGES_DATA_SET,)
    return replace(profile, **changes)
