"""Derives the specification of a domain from the configuration."""

from dataclasses import replace
from pathlib import Path

from images.manifest import COMMON_PROCESSOR
from replica_manager.config.paths import CellPaths, slot_of
from replica_manager.config.schema import Config, ServerSection
from replica_manager.hypervisor.boot_image import (
    image_of_disk,
    open_catalog,
    program_image,
    runs_command,
    supported_image,
)
from replica_manager.hypervisor.command import with_program, wrapper_environment
from replica_manager.hypervisor.interface import DomainSpec
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.server.domains.disks import disk_name
lazy from images.container_root import container_root, sandbox_root
lazy from images.programs import Program

GUEST_MEMORY_MIB_DEFAULT = 256


class DomainSpecs:
    """Creates the specifications of one server's domains."""

    def __init__(self, config: Config, server_id: int) -> None:
        """Read the server's section of the configuration."""
        self._config = config
        self._paths = CellPaths.of(config)
        self._server: ServerSection = next(server for server in config.server if server.id == server_id)
        self._lanes = config.service.lanes or config.service.vcpus
        self.image_override = ""
        """An image to boot instead of the configured one. Only fault injection sets it."""

    def make(self, domain: DomainId, storage_index: int, image: str = "", *, reuse_disk: bool = False) -> DomainSpec:
        """Return the specification of `domain`, with its disk in the server's storage directory `storage_index`.

        The domain boots `image`, or by default the configured one, which is `second_image` in the second directory.
        With `reuse_disk`, it boots from its existing disk and from the image on which that disk is based.

        This reads the whole image to verify its digests, which takes seconds. Do not call it in the event loop.

        Raises:
            ImageError: the image is missing, damaged or not approved, or it injects faults and the cell forbids that.
        """
        disk = Path(self._server.storage[storage_index]) / disk_name(self._config, domain)
        return self._make(domain, storage_index, self.image_override or image, disk, reuse_disk=reuse_disk)

    def of_updater(
        self, domain: DomainId, storage_index: int, image: str, disk: Path, *, reuse_disk: bool
    ) -> DomainSpec:
        """Like `make`, for the updater of the clean disk `disk`."""
        return replace(self._make(domain, storage_index, image, disk, reuse_disk=reuse_disk), is_updater=True)

    def _make(self, domain: DomainId, storage_index: int, image: str, disk: Path, *, reuse_disk: bool) -> DomainSpec:
        server = int(server_of(domain))
        image = image or (self._server.second_image if storage_index else "")
        runtime = self._paths.runtime("server", server)
        channel = runtime / f"{domain}.sock"
        console = self._paths.console(domain)
        if runs_command(self._config):
            program = self._program(image)
            return DomainSpec(
                domain_id=domain,
                image="" if program is None else program.image_id,
                channel_path=channel,
                disk_path=disk,
                console_path=console,
                command=tuple(with_program(self._config.service.command, program)),
                environment=wrapper_environment(self._config.service.command, runtime),
                reuse_disk=reuse_disk,
                lanes=self._lanes,
            )
        return self._of_image(domain, image, channel, disk, console, reuse_disk=reuse_disk)

    def _program(self, wanted: str) -> Program | None:
        """Return the program image of a child process; None if no image is configured."""
        name = wanted or self._server.image
        return program_image(self._config, name) if name else None

    def _of_image(
        self, domain: DomainId, wanted: str, channel: Path, disk: Path, console: Path, *, reuse_disk: bool
    ) -> DomainSpec:
        if reuse_disk:
            image = image_of_disk(self._config, self._server.id, disk)
        else:
            name = wanted or self._server.image
            image = supported_image(self._config, self._server.id, name)
        catalog = open_catalog(self._config)
        if self._config.hypervisor.driver == "lxc":
            base: Path = container_root(catalog, image, slot_of(self._config))
        elif self._config.hypervisor.driver == "subprocess":
            base = sandbox_root(catalog, image)
        else:
            catalog.verify_boot_files(image)
            base = image.disk
        return DomainSpec(
            domain_id=domain,
            image=f"{image.name}-{image.digest[:12]}",
            channel_path=channel,
            disk_path=disk,
            console_path=console,
            memory_mib=self._config.service.memory_mib or image.memory_mib or GUEST_MEMORY_MIB_DEFAULT,
            vcpu_count=self._config.service.vcpus,
            kernel=image.kernel,
            initrd=image.initrd,
            disk_base=base,
            cmdline=image.cmdline,
            has_common_processor=COMMON_PROCESSOR in image.cmdline.split(),
            reuse_disk=reuse_disk,
            lanes=self._lanes,
        )
