"""The checked options of `spare proxy`. Importing this loads no module that `compiled.activate` replaces."""

import pwd
from collections.abc import Callable, Sequence
from ipaddress import IPv4Network, IPv6Network
from pathlib import Path
from typing import NamedTuple

from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import Address

Tell = Callable[[str], None]
"""Prints a message for the operator."""


class GatewayOptions(NamedTuple):
    service: str
    account: pwd.struct_passwd | None
    """The user to become; None if the process is not root."""


class PostgresOptions(NamedTuple):
    key: bytes
    idle_s: float
    concurrent_writers: bool
    readers_keep_turn: bool


class NfsOptions(NamedTuple):
    key: bytes
    allowed: Sequence[IPv4Network | IPv6Network]
    believes_any_port: bool = False
    portmapper: Address | None = None


class FabricOptions(NamedTuple):
    address: Address
    msp: Path
    genesis_blocks: Sequence[Path]
    accepted_ids: Sequence[str] = ()


class StandbyOptions(NamedTuple):
    config: Config
    client: str | None


class Addresses(NamedTuple):
    """Where to listen; None for a listener that is not wanted."""

    http: Address | None
    framed: Address | None
    postgres: Address | None
    nfs: Address | None
    metrics: Address | None


class Options(NamedTuple):
    """The options that apply in every mode."""

    addresses: Addresses
    inside: bool
    deadline_ms: int
    connections_max: int
    requests_max: int
    state_dir: Path
    gateway: GatewayOptions | None
    postgres: PostgresOptions | None
    nfs: NfsOptions | None
    standby: StandbyOptions | None
    access_format: str | None
    certificate_status: Path | None
    drain_s: float
    progress: Callable[..., Tell]
    """Makes a `Tell`. Its optional argument writes a line, instead of standard error."""
    fabric: FabricOptions | None = None


class StateDirUnusable(Exception):
    """Raised when the proxy cannot create what it needs in `Options.state_dir`. The operator must name another."""
