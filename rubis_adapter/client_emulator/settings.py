"""The settings of an emulation, and its progress reports."""

import math
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from rubis_adapter.client_emulator.transitions import MIX_NAMES
from rubis_adapter.errors import InvalidSettings
from rubis_adapter.population.data_sets import DATA_SETS

CLIENTS_MAX: Final = 50_000
"""The limit on clients per process. It is more than one CPU core can drive."""
DEFAULT_TIMEOUT_S: Final = 30.0


class Phase(StrEnum):
    """The phases of an emulation. Only the runtime session is measured."""

    UP_RAMP = "up-ramp"
    RUNTIME_SESSION = "runtime session"
    DOWN_RAMP = "down-ramp"
    FINISHING = "finishing"
    """No new requests are sent while the last replies arrive."""


@dataclass(frozen=True, slots=True)
class EmulatorSettings:
    """The settings of one emulation.

    Attributes:
        addresses: The web servers, as (host, port). Client `i` starts with address `i` modulo their count and keeps its
            connection. It moves to the next address when a request or a connection attempt fails.
        clients: The number of concurrent users.
        mix: The name of a transition table.
        users: The number of users in the site's data set. Each session picks a user id from 1 to `users`.
        think_time_scale: The multiplier for think times: 1 as in the benchmark, or 0 for no pauses.
        up_ramp_s: The time over which the clients start, evenly spread.
        session_s: The length of the measured phase.
        down_ramp_s: The time over which the clients stop.
        seed: Together with a client's number and the pages that it receives, determines all of its random choices,
            including new nicknames. A second run on the same database needs another seed, or registrations fail.
        timeout_s: The time allowed for a request, from sending or connecting to the end of the reply.
        loads_images: Whether clients also fetch the images on a page.
    """

    addresses: tuple[tuple[str, int], ...]
    clients: int
    mix: str = "bidding"
    users: int = DATA_SETS["tiny"].users
    think_time_scale: float = 1.0
    up_ramp_s: float = 60.0
    session_s: float = 240.0
    down_ramp_s: float = 60.0
    seed: int = 1
    timeout_s: float = DEFAULT_TIMEOUT_S
    loads_images: bool = False

    def __post_init__(self) -> None:
        """Validate the settings.

        Raises:
            InvalidSettings: A value is out of range. Only the first one is reported.
        """
        if not self.addresses or any(not host or not 0 < port < 65536 for host, port in self.addresses):
            raise InvalidSettings(
                f"addresses {self.addresses!r}: expected at least one host with a port from 1 to 65535"
            )
        if not 1 <= self.clients <= CLIENTS_MAX:
            raise InvalidSettings(f"{self.clients} clients: must be from 1 to {CLIENTS_MAX}")
        if self.users < 1:
            raise InvalidSettings(f"{self.users} users: the site needs at least one")
        if self.mix not in MIX_NAMES:
            raise InvalidSettings(f"mix {self.mix!r}: must be one of {', '.join(MIX_NAMES)}")
        for name in ("think_time_scale", "up_ramp_s", "down_ramp_s"):
            _require(name, getattr(self, name), above_zero=False)
        for name in ("session_s", "timeout_s"):
            _require(name, getattr(self, name), above_zero=True)


def _require(name: str, value: float, *, above_zero: bool) -> None:
    if not math.isfinite(value) or value < 0 or (above_zero and value == 0):
        raise InvalidSettings(f"{name} {value}: must be a finite number {'above' if above_zero else 'of at least'} 0")


class EndSession(Exception):
    """Raised by a progress callback to stop the users at once. The report covers the session so far."""


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of an emulation, reported once per second.

    Attributes:
        phase: The current phase.
        elapsed_s: The time since the start.
        total_s: The length of all phases, excluding the wait for the last replies.
        running_clients: The clients that have started and not yet stopped.
        requests: The requests that have succeeded or failed so far, in all phases.
        failed_requests: The requests that have failed so far.
        requests_per_s: The rate of finished requests since the previous report.
    """

    phase: Phase
    elapsed_s: float
    total_s: float
    running_clients: int
    requests: int
    failed_requests: int
    requests_per_s: float
