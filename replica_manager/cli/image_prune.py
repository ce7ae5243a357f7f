"""`spare image prune`: delete images that newer ones have replaced."""

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, plan_options
from replica_manager.cli.questions import confirm_plan

if TYPE_CHECKING:
    from images.catalog import Image
    from replica_manager.config.schema import Config


@click.command()
@click.option(
    "--keep", type=click.IntRange(1), default=2, show_default=True, help="Number of newest images to keep per name."
)
@plan_options
@config_option
@click.pass_obj
def prune(settings: Settings, keep: int, yes: bool, dry_run: bool) -> int:
    """Delete older images from the cell's catalog on this machine.

    An image is kept if the configuration names it or a disk of this cell is based on it. Other cells are not checked,
    so do not prune a catalog that is shared with them.
    """
    from replica_manager.hypervisor.boot_image import open_catalog

    config = settings.load()
    unused = unused_images(config, keep)
    if not unused:
        click.echo("nothing to delete")
        click.echo(f"images in use and the newest {keep} of each name are kept; see --keep", err=True)
    elif confirm_plan([f"delete {image.image_id}" for image in unused], yes=yes, dry_run=dry_run):
        for image in unused:
            open_catalog(config).remove(image)
            click.echo(f"deleted {image.image_id}")
    return ExitCode.OK


def unused_images(config: "Config", kept_count: int) -> list["Image"]:
    """Return the images that the cell does not need, other than the `kept_count` newest of each name.

    Raises:
        OSError: a storage directory cannot be read, so it is unknown which images its disks need.
    """
    from images.errors import ImageError
    from replica_manager.hypervisor.boot_image import boot_image, open_catalog

    needed = _images_on_hosts(config)
    for server in config.server:
        with contextlib.suppress(ImageError):
            needed.add(boot_image(config, server.id, server.image).image_id)
        for directory in filter(Path.exists, map(Path, server.storage)):
            needed.update(map(_image_of, directory.iterdir()))
    return [image for image in open_catalog(config).superseded(kept_count) if image.image_id not in needed]


def _images_on_hosts(config: "Config") -> set[str]:
    """Return the images that a cell of hosts runs. A replacement host gets them from this catalog."""
    from replica_manager.admin.cell_view import look_at_servers

    if config.cell.kind != "hosts":
        return set()
    view = look_at_servers(config)
    return {*view.newest.get("images", {}).values(), *(row.get("image", "") for row in view.domains())}


def _image_of(disk: Path) -> str:
    """Return the base image of an entry in a storage directory, or an empty string if the entry is not a disk."""
    from replica_manager.hypervisor.lxc.container_disk import base_of_container_disk
    from replica_manager.hypervisor.qemu.disk_overlay import backing_file

    base = base_of_container_disk(disk) if disk.is_dir() else backing_file(disk)
    return base.parent.name if base else ""
