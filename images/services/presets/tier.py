"""What a web preset contributes to an image."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from exec_wrapper.adapters.description import Barrier, Process
from images.services.schema import Setting

PING: Final = "/spare-ping"
"""The path of a barrier probe."""


@dataclass(frozen=True, slots=True)
class WebTier:
    """The processes and configuration files that serve a service's HTTP requests."""

    address: str
    barrier: Barrier
    packages: tuple[str, ...] = ()
    processes: tuple[Process, ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)
    """Content by path in the guest."""
    state: tuple[str, ...] = ()
    """State directories in addition to those of the description."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Variables for steps, processes and commands, unless the description sets them."""
    dropped_headers: tuple[str, ...] = ()


def setting_text(value: Setting) -> str:
    """Return the value of a setting as PHP, MariaDB and PostgreSQL read it."""
    if isinstance(value, bool):
        return "on" if value else "off"
    return str(value)
