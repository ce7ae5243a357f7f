"""The record of a clean disk, the jobs that the shell does on one, and the settings."""

from dataclasses import dataclass
from typing import NamedTuple

DIRECTORIES = (0, 1)
"""A server has one clean disk for each of these indexes of its storage directories."""


class CleanDisk(NamedTuple):
    """The disk of a stopped domain that has only loaded a voted snapshot and applied stable updates."""

    directory: int
    image: str
    point: int
    """The position of that snapshot."""
    cursor: int
    """It has synced every update before this position."""
    limit: int
    """It was sent nothing from this position on."""
    rebuilt_ms: int
    """When the snapshot was ordered."""
    cost_ms: int
    """How long it took from then until the disk was complete."""

    @property
    def origin(self) -> str:
        """Identifies it among all clean disks that its server has ever had."""
        return f"{self.directory}@{self.point}"

    @property
    def is_closed(self) -> bool:
        """Whether its last updater has finished."""
        return self.cursor == self.limit


class KeepUpdates(NamedTuple):
    """Keep every stable update from now on, until `CleanDisks.needed_from` has passed it."""


class Build(NamedTuple):
    """Load the stored snapshot into a new disk."""

    disk: CleanDisk


class Update(NamedTuple):
    """Have a disk apply the updates before its `limit`."""

    disk: CleanDisk


type Job = KeepUpdates | Build | Update


@dataclass(frozen=True, slots=True)
class CleanDiskSettings:
    """Which cells have clean disks, and how current these are."""

    state_bytes_min: int = 0
    """The size of the snapshot from which a server keeps clean disks; 0: never."""
    updates_max: int = 5_000
    update_bytes_max: int = 32 << 20
    """An updater runs when a disk lacks this many updates, or this many bytes of them."""
    interval_ms: int = 86_400_000
    """The age at which a disk is rebuilt if that is cheap."""
    rest_factor: int = 100
    """A disk is not rebuilt for its age before this multiple of what its rebuild took."""
    backoff_ms: int = 10_000
    """The pause between two rebuilds that no age has caused. It doubles up to `interval_ms`, until a clone succeeds."""
