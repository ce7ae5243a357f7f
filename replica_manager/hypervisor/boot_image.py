"""Resolves which image a server's domains boot, from the configuration and the operator's approvals."""

from pathlib import Path

from replica_manager.config.schema import Config, ServerSection
lazy from images.approval_files import approved_image, read_ledger
lazy from images.approvals import Ledger, require_once_approved
lazy from images.catalog import Catalog, Image
lazy from images.errors import ImageError
lazy from images.programs import Program, resolve_program, verify_program
lazy from images.releases import require_supported
lazy from replica_manager.hypervisor.lxc.container_disk import base_of_container_disk
lazy from replica_manager.hypervisor.qemu.disk_overlay import backing_file


def boot_image(config: Config, server: int, wanted: str) -> Image:
    """Return the image that `server` boots.

    If `[approval] public_key` is set, the image must be approved, and a bare name selects the newest image that is
    approved for this server. This function does not read the image's files; `Catalog.verify_boot_files` checks them
    against the approved manifest.

    `wanted` is a name, `NAME-DIGEST`, or a digest.

    Raises:
        ImageError: the image is not in the catalog, is not approved, or injects faults while `fault_injection` is off.
    """
    catalog, may_misbehave = open_catalog(config), config.fault_injection
    if not config.approval.public_key:
        return catalog.resolve(wanted, is_fault_injection_allowed=may_misbehave)
    ledger = _read_ledger(config, catalog)
    return approved_image(catalog, wanted, ledger, server, is_fault_injection_allowed=may_misbehave)


def supported_image(config: Config, server: int, wanted: str) -> Image:
    """Like `boot_image`, for a domain of the cell: it also raises `ImageTooOld`."""
    require_supported(image := boot_image(config, server, wanted))
    return image


def has_generic_adapter(config: Config, image: str) -> bool:
    """Return whether a domain of this image runs a wrapped service, which has management commands and periodic jobs.

    Raises:
        ImageError, OSError: the image cannot be read.
    """
    if runs_command(config):
        return any(word.startswith("exec_wrapper.adapters") for word in config.service.command)
    return open_catalog(config).resolve(image, is_fault_injection_allowed=True).manifest.has_generic_adapter


def keeps_server(config: Config, image: str) -> bool:
    """Return whether a domain of this image has a kept server. Raises as `has_generic_adapter` does."""
    if runs_command(config):
        return False
    return open_catalog(config).resolve(image, is_fault_injection_allowed=True).manifest.keeps_server is True


def runs_command(config: Config) -> bool:
    """Return whether domains run `[service] command` directly on this host instead of booting an image."""
    return config.hypervisor.driver == "subprocess" and bool(config.service.command)


def image_name(config: Config, server: int, wanted: str) -> str:
    """Return the `NAME-DIGEST` of the image that `server` boots or runs. A program image's files are also verified.

    Raises:
        ImageError: see `supported_image` and `program_image`.
    """
    if not runs_command(config):
        return supported_image(config, server, wanted).image_id
    return program_image(config, wanted).image_id


def program_image(config: Config, wanted: str) -> Program:
    """Return the program image that a child process runs, after verifying its files.

    Raises:
        ImageError: the image does not exist, or its files have changed since it was added.
    """
    program = resolve_program(Path(config.hypervisor.image_dir), wanted)
    verify_program(program)
    return program


def image_of_disk(config: Config, server: int, disk: Path) -> Image:
    """Return the base image of `disk`, for a domain that restarts with its existing disk.

    A copy-on-write disk is valid only on the exact image that it was created from, which may not be the newest image of
    that name. If `[approval] public_key` is set, the image must have been approved at some time.

    Raises:
        ImageError: see `supported_image`; also raised if the disk has no base image.
    """
    base = backing_file(disk) if config.hypervisor.driver == "libvirt" else base_of_container_disk(disk)
    catalog = open_catalog(config)
    image = catalog.resolve(base.parent.name if base else "", is_fault_injection_allowed=config.fault_injection)
    if config.approval.public_key:
        require_once_approved(_read_ledger(config, catalog), image.digest, image.image_id, server)
    require_supported(image)
    return image


def open_catalog(config: Config) -> Catalog:
    """Return the image catalog in `[hypervisor] image_dir`."""
    return Catalog(Path(config.hypervisor.image_dir))


def _read_ledger(config: Config, catalog: Catalog) -> Ledger:
    return read_ledger(catalog, config.cell.name, config.approval.public_key)


def image_problem(config: Config, server: ServerSection) -> tuple[str, str] | None:
    """Return an error message and a hint if the image of `server` cannot be used, otherwise `None`."""
    try:
        image_name(config, server.id, server.image)
    except ImageError as error:
        return str(error).rstrip("."), error.hint.rstrip(".")
    return None
