"""Checks that a state file is compatible with the cell that is to import it. No I/O."""

from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from replica_manager.config.schema import Config
from replica_manager.protocol.health import span_text
from replica_manager.records.state_files.errors import StateUnfit
from replica_manager.records.state_files.state_file import StateFile, StateHead


class ImportedState(NamedTuple):
    """The state file from which a new cell is bootstrapped."""

    path: Path
    digest: str = ""
    """The required content digest in hexadecimal; empty accepts any."""
    standby: str = ""
    """In the default mode, the history that the new cell follows as a standby; empty if it is to serve."""
    is_first: bool = False
    """Whether the cell has never had a state, so that it may start empty if the import fails."""


def require_fit(state: StateFile, name: str, config: Config, now_us: int, digest: str = "") -> None:
    """Refuse a state that the cell's domains could not load, or could not reproduce with the same digest.

    Args:
        state: the verified state file.
        name: the file name, for error messages.
        config: the cell's configuration.
        now_us: not used. A wrong clock must not keep a backup from being restored; see `clock_warning`.
        digest: the required content digest in hexadecimal; empty accepts any.

    Raises:
        StateUnfit: the digest, the part size or `clock_start_us` does not fit.
    """
    found, own_max = state.content_digest.hex(), config.limits.state_part_bytes_max
    part_max = state.head.part_bytes_max
    if digest and digest.lower() != found:
        raise StateUnfit(
            f"{name} has the digest {found}, but {digest} is required", "check the file name and the digest"
        )
    if part_max != own_max:
        # The domains would split the same state at different offsets, and so compute a different digest.
        message = f"{name} has parts of at most {part_max} bytes, but this cell uses parts of at most {own_max} bytes"
        raise StateUnfit(message, f"set state_part_bytes_max = {part_max} in [limits]")
    begin_us, state_us = config.service.clock_start_us, state.head.service_time_us
    if 0 < begin_us <= state_us:
        message = f"the service's clock in {name} is at {state_us}, but this cell's clock would start at {begin_us}"
        raise StateUnfit(message, f"set clock_start_us = {state_us + 1} or later in [service]")


def for_standby(config: Config) -> Config:
    """Return what a standby's first state must fit. Its clock continues the primary's."""
    return replace(config, service=replace(config.service, clock_start_us=0))


def clock_warning(head: StateHead, config: Config, now_us: int) -> str:
    """Return a warning if the service's time would step back in a cell that imports this state now; otherwise empty."""
    ahead_us = head.service_time_us - now_us
    if config.service.clock_start_us or ahead_us <= config.cell.max_clock_skew_ms * 1000:
        return ""
    return (
        f"warning: the service's time in this state is {span_text(ahead_us)} ahead of this machine's clock, and steps "
        f"back in the new cell; to continue from it, set clock_start_us = {head.service_time_us + 1} in [service]"
    )


def require_service(state: StateFile, name: str, service: str) -> None:
    """Refuse the state of another service. A file that names no service is accepted.

    Raises:
        StateUnfit: the file names a different service.
    """
    if state.head.service and service != state.head.service:
        raise StateUnfit(f"{name} holds the state of the service {state.head.service}, but the domains run {service}")
