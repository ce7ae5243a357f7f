"""Defaults that depend on the image: an unmodified service needs other ones than a hand-written adapter."""

from pathlib import Path

from msgspec.structs import replace

from replica_manager.config import Config
from replica_manager.config_findings import Report


def with_image_defaults(config: Config, report: Report) -> Config:
    """Return the complete `config` with the defaults of the generic adapter, if its image has that adapter.

    The image is looked up in this machine's catalog.  If it is not there, the ordinary defaults stay.
    """
    if not _has_generic_adapter(config):
        return config
    if not report.is_given(("service", "determinism")):
        config = replace(config, service=replace(config.service, determinism="best-effort"))
    if not report.is_given(("http", "forwarded_headers")):
        config = replace(config, http=replace(config.http, forwarded_headers=True))
    return config


def _has_generic_adapter(config: Config) -> bool:
    names = {server.image for server in config.server if server.image}
    if not names or (config.hypervisor.driver == "subprocess" and config.service.command):
        return False
    from images.catalog import Catalog  # only here: many cells have no images
    from images.errors import ImageError

    catalog = Catalog(Path(config.hypervisor.image_dir))
    found = []
    for name in names:
        try:
            found.append(catalog.resolve(name, is_fault_injection_allowed=True))
        except (ImageError, OSError):
            continue  # another host's image, or reported when a domain is to boot it
    return bool(found) and all(image.manifest.has_generic_adapter for image in found)
