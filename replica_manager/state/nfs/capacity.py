"""Refuses a quota or a state that could fill the disks of the domains of an NFS site or an ordering service.

The host decides this from the manifests. A replica cannot, since disks differ during a roll-out, and replies must not.
"""

from collections.abc import Iterable

from exec_wrapper.nfs.layout import SERVICE, STATE_FORMAT
from exec_wrapper.records.encoding import decode_snapshot, row_bytes
from images.catalog import Image
from images.fabric_image import FABRIC_ORDERER, is_orderer
from images.services.nfs_image import disk_mib_min, settings_of
from replica_manager.admin.local_catalog import local_catalog
from replica_manager.admin.operations import operations_of
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import runs_command
from replica_manager.records.processes import Reporter
from replica_manager.records.state_files.state_file import StateFile
from replica_manager.services.cell_gateway import confirmed_images
from replica_manager.services.errors import ServiceError
from replica_manager.state.loading import image_ids

_STATES = ((SERVICE, STATE_FORMAT), (FABRIC_ORDERER, 1))
"""The services on the record store that SPARE ships, each with its state format."""


def require_room_for_quota(config: Config, quota_bytes: int, report: Reporter) -> None:
    """Raise `ServiceError` unless the quota fits each image that the cell runs, and each that its file names.

    A server that has lost its disk boots the latter, whatever the others run. For those, a quota that does not rise
    adds no risk, and gets only a warning. So does any quota of an NFS site, which scripts may raise without
    changing the cell file.
    """
    if runs_command(config):
        return
    running = set(confirmed_images(config))
    _require_room(
        _images(config, running, report), quota_bytes, "A quota", "`spare image build .` and `spare image roll`"
    )
    for image in _images(config, _configured_ids(config) - running, lambda _: None):
        if image.manifest.disk_mib < (needed_mib := disk_mib_min(quota_bytes >> 20)):
            message = (
                f"{_shortage(image, quota_bytes, 'A quota')} A server that has lost its disk would boot that image."
            )
            hint = f"Let the cell file name the running image, or another with at least {needed_mib} MiB."
            if is_orderer(image.manifest) and quota_bytes > operations_of(config).quota(config, 0)["quota_bytes"]:
                raise ServiceError(message, hint)
            report(f"warning: {message} {hint}")


def require_room_for_state(config: Config, state: StateFile, report: Reporter) -> None:
    """Raise `ServiceError` unless the content and the quota of a state fit the configured images."""
    if runs_command(config) or (state.head.service, state.head.state_format) not in _STATES:
        return
    if images := _images(config, _configured_ids(config), report):
        try:
            quota_bytes, rows = decode_snapshot(map(state.part, range(state.part_count)))
            needed_bytes = max(quota_bytes, sum(row_bytes(*row) for row in rows))
        except ValueError as error:
            raise ServiceError(f"The state cannot be loaded: {error}.", "Use another backup.") from error
        _require_room(images, needed_bytes, "The state's quota or content", "`spare image build .`")


def _configured_ids(config: Config) -> set[str]:
    return image_ids(config, {name for server in config.server for name in server.images})


def _images(config: Config, ids: set[str], report: Reporter) -> list[Image]:
    images = [image for image in local_catalog(config).list() if image.image_id in ids]
    if not ids or len(images) < len(ids):
        report("warning: the cell's image was not found on this machine, so the quota is not compared with its disk")
    return [image for image in images if settings_of(image.manifest) or is_orderer(image.manifest)]


def _require_room(images: Iterable[Image], size_bytes: int, subject: str, commands: str) -> None:
    needed_mib = disk_mib_min(size_bytes >> 20)
    for image in images:
        if image.manifest.disk_mib < needed_mib:
            hint = f"First write disk_mib = {needed_mib} in service.toml, and run {commands}."
            if is_orderer(image.manifest):
                hint = (
                    f"The cell file must name an image with {needed_mib} MiB, and a running cell must have rolled it "
                    "out; see docs/serve/fabric.md#watch-the-space."
                )
            raise ServiceError(_shortage(image, size_bytes, subject), hint)


def _shortage(image: Image, size_bytes: int, subject: str) -> str:
    disk = f"{image.image_id}, which has {image.manifest.disk_mib} MiB"
    return f"{subject} of {size_bytes >> 20} MiB could fill the disk of {disk}."
