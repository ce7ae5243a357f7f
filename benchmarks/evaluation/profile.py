"""What a run of `spare bench run` measures, as values; `quick` and `full` are the two that come with it.  Pure."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from benchmarks.harness.cell import Driver

Mode = Literal["alone", "crash", "appbft", "spare"]
MODES: Final[tuple[Mode, ...]] = ("alone", "crash", "appbft", "spare")
"""`alone` is the service without any replication: the same processes, one of each."""
ServiceName = Literal["rubis", "key-value"]
PassiveMode = Literal["suspended", "running"]
FaultKind = Literal["lie", "kill"]
Part = Literal["load", "scaling", "growth", "updates", "faults", "recovery"]
IMAGES_DATA_SET: Final = "tiny"
"""What the images of virtual machines and containers were filled with."""
PARTS: Final[tuple[Part, ...]] = ("load", "scaling", "growth", "updates", "faults", "recovery")


@dataclass(frozen=True)
class Load:
    """Clients of one point."""

    clients: int
    think_time_scale: float
    """Factor on the benchmark's mean think time of 7 s; 0: each sends its next request when the reply has come."""

    @property
    def is_saturating(self) -> bool:
        """Whether clients never pause."""
        return self.think_time_scale == 0

    @property
    def key(self) -> str:
        """Stable name."""
        return f"{self.clients}-{'saturated' if self.is_saturating else f'think-{self.think_time_scale:g}'}"


@dataclass(frozen=True)
class LatencySeries:
    """Faults at one point of the fault benchmark."""

    passive_mode: PassiveMode
    updates_max: int
    samples: int
    fault: FaultKind = "lie"


@dataclass(frozen=True)
class Profile:
    """Everything that decides what is measured; part of the journal's header."""

    name: str
    parts: tuple[Part, ...] = PARTS
    driver: Driver = "subprocess"
    service: ServiceName = "rubis"
    data_sets: tuple[str, ...] = ("tiny",)
    """Of the auction site; virtual machines have `tiny` alone."""
    modes: tuple[Mode, ...] = MODES
    faults: tuple[int, ...] = (1,)
    """Values of `f` under the main load."""
    batches: tuple[int, ...] = (100,)
    """Values of `U_max`; the first one is what figures are about."""
    loads: tuple[Load, ...] = (Load(10, 0.1), Load(40, 0.1), Load(16, 0.0))
    rounds: int = 7
    up_ramp_s: float = 0.5
    session_s: float = 4.0
    timeline_s: float = 12.0
    """One longer session of SPARE whose CPU time is drawn; 0: none."""
    scaling_faults: tuple[int, ...] = (1, 2, 3)
    """Values of `f` with the key-value service, which costs nothing: agreement and voting alone."""
    scaling_load: Load = Load(16, 0.0)
    scaling_rounds: int = 2
    """Fewer: what this costs has no goal."""
    scaling_session_s: float = 1.0
    growth_sizes: tuple[int, ...] = (64, 1024, 8192, 32_768)
    """Bytes of a request and its reply, and of an update, with the key-value service; `f` as in `scaling_faults`."""
    growth_payload_bytes: int = 1024
    """Of a request and its reply while `f` grows."""
    growth_states_mib: tuple[int, ...] = (4, 16, 64)
    """State that is recovered."""
    growth_clients: int = 16
    growth_rounds: int = 2
    """Fewer: what is compared with a formula has no goal."""
    growth_session_s: float = 1.0
    update_batches_per_round: int = 1
    """Each as large as the first of `batches`; as many updates are applied one by one."""
    latency: tuple[LatencySeries, ...] = (
        LatencySeries("suspended", 100, 7),
        LatencySeries("running", 100, 7),
        LatencySeries("suspended", 500, 2),
    )
    crash_rounds: int = 7
    recovery_repeats: int = 1
    recoveries: int = 3
    """Per repeat."""
    recovery_interval_s: float = 5.0
    recovery_users: int = 16
    recovery_saturation_s: float = 4.0
    recovers_at_saturation: bool = False
    """It takes minutes, for a picture and more requests that could fail."""

    @property
    def fault_service(self) -> ServiceName:
        """What misbehaves on order: child processes of the auction site do not."""
        return "key-value" if self.driver == "subprocess" else self.service


QUICK: Final = Profile("quick")
"""At most 20 minutes."""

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
"""At most 8 hours."""

PROFILES: Final[Mapping[str, Profile]] = {profile.name: profile for profile in (QUICK, FULL)}


def adjusted(
    profile: Profile, *, clients: tuple[int, ...] = (), saturating_clients: int | None = None, **wishes: Any
) -> Profile:
    """Return a profile with what an operator wants otherwise; `None` and empty tuples leave it as it is.

    Args:
        profile: to begin with.
        clients: with think time, instead of the profile's.
        saturating_clients: without, instead of the profile's.
        wishes: values of other attributes.
    """
    paused = [load for load in profile.loads if not load.is_saturating]
    if clients:
        paused = [Load(count, paused[0].think_time_scale) for count in dict.fromkeys(clients)]
    full = [load for load in profile.loads if load.is_saturating]
    if saturating_clients is not None:
        full = [Load(saturating_clients, 0.0)]
    given: dict[str, Any] = {"loads": (*paused, *full)}
    for name, value in wishes.items():
        if value is not None and value != ():
            # A dictionary keeps the order and drops what was said twice.
            given[name] = tuple(dict.fromkeys(value)) if isinstance(value, tuple) else value
    if given.get("driver", profile.driver) != "subprocess":
        given["data_sets"] = (IMAGES_DATA_SET,)
    return replace(profile, **given)
