"""The paths, units and ports of one cell on its hosts. Several cells can share a host, because all of these differ.

Each cell on a host has another *slot*, the number in `[cell] slot`. Slot 0 has the plain names. Every other
unit is a template whose instance is the cell's name. It sets `SPARE_CELL_NAME=%i`, from which `/usr/bin/spare` finds
the cell's release and its cell file.
"""

from dataclasses import dataclass
from pathlib import Path

from agreement.identifiers import MemberId
from replica_manager.config.schema import Config

DATA_DIRECTORY = "/var/lib/spare"
RUNTIME_DIRECTORY = "/run/spare"
CELL_VARIABLE = "SPARE_CELL_NAME"
ETC = Path("/etc/spare")
CELLS = ETC / "cells"
PORTS_PER_SLOT = 1000

CELL_UNITS: tuple[str, ...] = (
    # One entry per template, with `{}` for the cell's name. `spare undeploy` stops them in this order.
    "spare-follower@{}.service",
    "spare-archive@{}.service",
    "spare-certificate@{}.timer",
    "spare-certificate@{}.service",
    "spare-keepalived@{}.service",
    "spare-haproxy@{}.service",
    "spare-gateway@{}.service",
    "spare-logs@{}.service",
)
CELL_DIRECTORIES: tuple[str, ...] = (
    # What these units keep outside of `HostNames.directory`. `spare undeploy` deletes it, so it must not be data.
    "/var/cache/spare-archive/{}",
    "/var/lib/private/spare-haproxy/{}",
    "/var/lib/spare-haproxy/{}",
    "/var/lib/private/spare-gateway/{}",
    "/var/lib/spare-gateway/{}",
    "/var/lib/private/spare-logs/{}",
    "/var/lib/spare-logs/{}",
)


def slot_port(port: int, slot: int) -> int:
    """Return the default port in `slot`, given the default `port` in slot 0."""
    return port + PORTS_PER_SLOT * slot


@dataclass(frozen=True, slots=True)
class HostNames:
    """The names of one cell, which are the same on each of its hosts."""

    cell: str
    slot: int = 0

    @classmethod
    def of(cls, config: Config) -> HostNames:
        """Return the names of the cell in `config`."""
        return cls(config.cell.name, config.cell.slot)

    @property
    def directory(self) -> Path:
        """Holds the files of the cell's templates, each in a subdirectory."""
        return CELLS / self.cell

    @property
    def cell_file(self) -> Path:
        """The members' cell file. The files that it names with relative paths are next to it."""
        return (self.directory if self.slot else ETC) / "cell.toml"

    @property
    def claims_file(self) -> Path:
        """Tells other cells what this one uses. It stays on a host for as long as the cell's data does."""
        return Path(DATA_DIRECTORY, ".claims", f"{self.cell}.json")

    @property
    def default_image_dir(self) -> str:
        """The catalog that `spare init` writes. It has the files of containers, which belong to the slot's users."""
        return f"{DATA_DIRECTORY}/{self.cell}.images" if self.slot else f"{DATA_DIRECTORY}/images"

    @property
    def swap_file(self) -> str:
        """The file of `[resources] swap_mib`."""
        return f"{DATA_DIRECTORY}/{self.cell}.swapfile"

    @property
    def optional_units(self) -> tuple[str, ...]:
        """The units that read the cell file of slot 0, and that an operator may enable."""
        return () if self.slot else ("spare-proxy.service", "spare-dashboard.service")

    @property
    def slice(self) -> str:
        """Contains the members and their domains. A hyphen in its name would nest it in the slice of another cell."""
        return f"spare-{self.cell.replace('-', '_')}.slice"

    @property
    def timers(self) -> tuple[str, ...]:
        """The timers on the hosts of trusted servers."""
        return self.periodic_unit("renew", "timer"), self.periodic_unit("backup", "timer")

    @property
    def units(self) -> tuple[str, ...]:
        """Every unit that the cell may have on a host, except those of its members."""
        services = (self.periodic_unit(job) for job in ("renew", "backup"))
        return (*self.timers, *services, *self.optional_units, *(unit.format(self.cell) for unit in CELL_UNITS))

    @property
    def directories(self) -> tuple[Path, ...]:
        """Every directory that the cell may have on a host, except those with its data."""
        return (*(Path(pattern.format(self.cell)) for pattern in CELL_DIRECTORIES), self.directory)

    def port(self, port: int) -> int:
        """Return this cell's default port, given the default `port` in slot 0."""
        return slot_port(port, self.slot)

    def unit(self, template: str, suffix: str = "service") -> str:
        """Return this cell's instance of a template, such as `spare-gateway@shop.service` for `gateway`."""
        return f"spare-{template}@{self.cell}.{suffix}"

    def periodic_unit(self, job: str, suffix: str = "service") -> str:
        """Return the service or timer of `renew` or `backup`."""
        return self.unit(job, suffix) if self.slot else f"spare-{job}.{suffix}"

    def member_instance(self, member: MemberId) -> str:
        """Return the instance of a member's unit: `0` in slot 0, and otherwise such as `shop.0`."""
        return f"{self.cell}.{member.number}" if self.slot else str(member.number)

    def member_unit(self, member: MemberId) -> str:
        """Return the unit of a server or witness."""
        return f"spare-{'server' if member.is_server else 'witness'}@{self.member_instance(member)}.service"

    def run_prefix(self, member: MemberId) -> str:
        """Return the path, without a suffix, of the files that a member's unit uses when it starts."""
        return f"{RUNTIME_DIRECTORY}/{'server' if member.is_server else 'witness'}-{self.member_instance(member)}"
