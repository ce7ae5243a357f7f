"""The settings of `spare bench run`, and the built-in profiles `quick` and `full`. Does no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from benchmarks.harness.cell import Driver, PassiveMode

Mode = Literal["alone", "crash", "appbft", "spare"]
MODES: Final[tuple[Mode, ...]] = ("alone", "crash", "appbft", "spare")
"""`alone` is the unreplicated service: one instance of the processes that a domain runs."""
ServiceName = Literal["rubis", "key-value"]
Part = Literal["load", "scaling"]
IMAGES_DATA_SET: Final = "tiny"
"""The data set in the images of virtual machines and containers."""
PARTS: Final[tuple[Part, ...]] = ("load", "scaling")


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
    passive_mode: PassiveMode = "suspended"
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
