"""The settings of a demo, and its failure."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

RUBIS = "rubis"
POSTGRESQL = "postgresql"
NFS = "nfs"
TAMPERED = (POSTGRESQL, NFS)
"""These demos change data inside a domain, which they cannot do in a virtual machine."""


class DemoFailed(Exception):
    """Raised when the demo ran but failed one of its checks. The report lists the problems."""


@dataclass(frozen=True)
class DemoSettings:
    """The settings of one demo."""

    directory: Path
    images: Path
    clients: int = 50
    session_s: float = 240.0
    up_ramp_s: float = 20.0
    think_time_scale: float = 0.5
    seed: int = 1
    refresh_updates_max: int = 20
    """Updates per refresh of a passive replica."""
    driver: Literal["libvirt", "lxc", "subprocess"] = "libvirt"
    """Virtual machines, containers that run at the host's speed, or child processes without isolation."""
    publish: str = ""
    """An `address:port` of this machine at which a browser can reach the site while the demo runs. By default,
    a free port on 127.0.0.1."""
    cell_name: str = "demo"
    """Demos with different cell names and directories can run at the same time."""
    service: str = RUBIS
    """`RUBIS`, or an example service from `demo_site.TITLES`. The users of example services have no up-ramp."""
    dashboard: str = "127.0.0.1:0"
    """The `address:port` of the dashboard. Port 0 selects a free one."""
    stays_up: bool = False
    """Keep serving a light load after the session, until `KeyboardInterrupt`."""
    mode: Literal["spare", "rebft", "pbft"] = "spare"
    sizes_load: bool = False
    """Measure how fast the cell is, and run only as many RUBiS users as keep it fast, but at most `clients`."""

    @property
    def is_on_loopback(self) -> bool:
        """Whether RUBiS runs on SQLite, with all members on 127.0.0.1. That needs no image and no privileges."""
        return self.service == RUBIS and self.driver == "subprocess"

    @property
    def is_byzantine(self) -> bool:
        """Whether the cell has four servers, and the users reach it through a proxy at `publish`."""
        return self.mode != "spare"
