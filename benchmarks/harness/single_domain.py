"""Runs one fresh domain without a cell: a hypervisor driver boots it, and a wrapper link sends it requests."""

import asyncio
import os
import shutil
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from exec_wrapper.protocol.wire import FromWrapper, ToWrapper, WrapperHello
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.core.execution.power import PowerAction
from replica_manager.deploy.machine.cell import config_text, write_config
from replica_manager.hypervisor.selection import open_hypervisor
from replica_manager.protocol.identifiers import DomainId, domain_id
from replica_manager.protocol.large_values import MemoryBuffer
from replica_manager.records.recording.format import RecordingHead
from replica_manager.server.domains.local_domains import LocalDomains, wrapper_connector
from replica_manager.server.domains.specs import DomainSpecs
from rubis_adapter.tiers.tier_process import log_tail

SERVER = 0
DOMAIN = domain_id(SERVER, 1)
ANSWER_TIMEOUT_S = 300.0
"""An emulated machine on a busy host can take seconds for one request."""


class DomainFailed(Exception):
    """Raised when the domain exits, hangs, is not fresh, or sends an unexpected answer."""


@dataclass(frozen=True)
class MachineSource:
    """A virtual machine or container that boots an image."""

    image: str
    images: Path
    driver: str = "libvirt"
    """`libvirt` for a virtual machine, `lxc` for a container, `subprocess` for private namespaces."""
    saved_machines: bool = True

    def sections(self) -> dict[str, Any]:
        """Return the configuration sections for this kind of domain."""
        isolation = "none" if self.driver == "subprocess" else None
        hypervisor = {
            "driver": self.driver,
            "image_dir": self.images.resolve(),
            "isolation": isolation,
            "saved_machines": self.saved_machines,
        }
        return {"service": {"image": self.image}, "hypervisor": hypervisor}


@dataclass(frozen=True)
class ProcessSource:
    """A child process."""

    command: tuple[str, ...]

    def sections(self) -> dict[str, Any]:
        """Return the configuration sections for this kind of domain."""
        return {"service": {"command": self.command}, "hypervisor": {"driver": "subprocess", "isolation": "none"}}


DomainSource = MachineSource | ProcessSource


class FreshDomain:
    """One domain. As a `DomainHandler`, it queues the domain's frames, which `answer` returns one at a time."""

    def __init__(self) -> None:
        """Prepare; `boot` starts the domain."""
        self.hello: WrapperHello | None = None
        self.boot_s = 0.0
        self.events: dict[str, dict[str, Any]] = {}
        """The fields of the last event of each kind."""
        self.console_path = Path(os.devnull)
        self._frames: asyncio.Queue[FromWrapper | None] = asyncio.Queue()
        self._end = ""
        self._domains: LocalDomains | None = None

    async def boot(self, config: Config, domains: LocalDomains) -> None:
        """Boot the domain and wait for its `Hello`.

        Raises:
            DomainFailed: no wrapper responds, or it has already executed requests.
            HypervisorError: the domain does not boot.
        """
        self._domains = domains
        started_s = time.monotonic()
        spec = DomainSpecs(config, SERVER).make(DOMAIN, 0)
        self.console_path = spec.console_path
        await domains.start(spec)
        self.boot_s = time.monotonic() - started_s
        if self.hello is None:
            # The last line of a virtual machine is the kernel's "Power down". The cause comes before it.
            console = log_tail(spec.console_path) if spec.console_path.exists() else "(no output)"
            raise DomainFailed(f"{self._end}; its console ends with:\n{console}")
        if self.hello.cursor != 1:
            raise DomainFailed(f"the domain is not fresh: its cursor is {self.hello.cursor}")

    def send(self, message: ToWrapper) -> None:
        """Send one frame."""
        assert self._domains is not None, "not booted"
        self._domains.send(DOMAIN, message)

    async def answer(self) -> FromWrapper:
        """Return the next frame.

        Raises:
            DomainFailed: the domain has stopped, or sent nothing for `ANSWER_TIMEOUT_S`.
        """
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                frame = await self._frames.get()
        except TimeoutError as error:
            raise DomainFailed(f"the domain did not answer within {ANSWER_TIMEOUT_S:.0f} s") from error
        if frame is None:
            raise DomainFailed(self._end)
        return frame

    def on_domain_linked(self, _domain: DomainId, hello: WrapperHello) -> None:
        self.hello = hello

    def on_domain_frames(self, _domain: DomainId, frames: Sequence[FromWrapper]) -> None:
        for frame in frames:
            self._frames.put_nowait(frame)

    def on_domain_gone(self, domain: DomainId, reason: str) -> None:
        self._end = f"{domain} is gone: {reason}"
        self._frames.put_nowait(None)

    def on_power_done(self, _domain: DomainId, _action: PowerAction) -> None:
        """Nothing pauses or resumes the domain."""

    def on_domain_event(self, kind: str, domain: DomainId, **data: Any) -> None:
        self.events[kind] = {"domain": domain, **data}


@asynccontextmanager
async def fresh_domain(
    directory: Path, source: DomainSource, head: RecordingHead | None = None, *, name: str = "", lanes: int = 0
) -> AsyncIterator[FreshDomain]:
    """Boot a domain of `source`, with the limits in `head` if given; remove it and its files afterwards.

    Domains that run at the same time need different directories and names. `lanes` is `[service] lanes`.

    Raises:
        ConfigError, ImageError: the image does not exist.
        DomainFailed, HypervisorError: the domain does not boot.
    """
    config = _configuration(directory, source, head, name or f"replay-{os.getpid()}", lanes)
    paths = CellPaths.of(config)
    domain = FreshDomain()
    domains = LocalDomains(
        open_hypervisor(config, SERVER, record_event=domain.on_domain_event),
        wrapper_connector(config, MemoryBuffer),
        domain,
        lambda: 1.0,
    )
    try:
        for place in (paths.runtime("server", SERVER), paths.state_dir / "log", *map(Path, config.server[0].storage)):
            place.mkdir(parents=True, exist_ok=True, mode=0o700)
        await domains.open(keep_disks=False)
        try:
            await domain.boot(config, domains)
            yield domain
        finally:
            await domains.close()
    finally:
        shutil.rmtree(paths.runtime_dir, ignore_errors=True)
        shutil.rmtree(paths.state_dir, ignore_errors=True)


def _configuration(directory: Path, source: DomainSource, head: RecordingHead | None, name: str, lanes: int) -> Config:
    cell = {"name": name, "network": "loopback", "state_dir": directory.resolve() / "state"}
    sections = source.sections()
    sections["service"]["lanes"] = lanes or None
    config = write_config(directory / "replay.toml", config_text({"cell": cell, **sections}))
    if head is None:
        return config
    # A recording contains only these two limits, and no others affect a single domain.
    limits = msgspec.structs.replace(
        config.limits, state_part_bytes_max=head.state_part_bytes_max, frame_bytes_max=head.frame_bytes_max
    )
    return msgspec.structs.replace(config, limits=limits)
