"""Finds out whether a cell gets a gateway, and with which settings."""

from collections import Counter
from collections.abc import Callable

from replica_manager.admin.cell_view import look_at_servers
from replica_manager.admin.fault_model import fault_model
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import boot_image, open_catalog, runs_command
lazy from images.services.gateway import GatewaySettings
lazy from replica_manager.services.site import gateway_of_cell, open_gateway


def configured_gateway(
    config: Config, warn: Callable[[str], None] = lambda _: None, *, is_running: bool = False
) -> GatewaySettings | None:
    """Return the settings of the cell's gateway, or None if it gets none.

    A cell that `is_running` gets a gateway only if all images that it runs accept one. During a roll-out, old and new
    domains would otherwise answer the gateway differently, which halts the roll-out.

    Raises:
        ConfigError: the service description has errors.
        ImageError: the cell's image is not in the catalog, or a secret is missing or unusable.
    """
    section, server = config.gateway, config.server[0]
    if not section.enabled or (not section.service and (runs_command(config) or not server.image)):
        return None
    catalog = open_catalog(config)
    if section.service:
        return open_gateway(config.path.parent / section.service, catalog)
    configured = boot_image(config, server.id, server.image)
    names = confirmed_images(config) if is_running and configured.manifest.has_generic_adapter else []
    images = [catalog.resolve(name, is_fault_injection_allowed=True) for name in names] or [configured]
    found = [gateway_of_cell(config.path, image, catalog, warn) for image in images]
    return found[0] if all(found) else None


def confirmed_images(config: Config) -> list[str]:
    """Return the images of the cell's domains, without those that only servers which may lie report."""
    counts = Counter(
        image
        for answer in look_at_servers(config).answers.values()
        for image in {row.image for row in answer.domains if row.role != "retired"}
    )
    return sorted(image for image, count in counts.items() if image and count >= fault_model(config.cell).confirmations)
