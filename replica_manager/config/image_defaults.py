"""Defaults that depend on the image: a wrapped service needs different ones than a hand-written adapter."""

from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from replica_manager.config.defaults import complete
from replica_manager.config.findings import Report
from replica_manager.config.schema import Config
from replica_manager.config.service_timeouts import with_service_timeouts

if TYPE_CHECKING:
    from images.manifest import Manifest


def with_image_defaults(config: Config, path: Path, report: Report) -> Config:
    """Return `config`, which was read from `path`, with the generic adapter's defaults if its images use that adapter.

    Images are looked up in this machine's catalog. If none is found, the ordinary defaults apply.
    """
    manifests = _manifests(complete(config, path))
    request_s = max((one.request_timeout_s or 0 for one in manifests), default=0)
    command_s = max((one.command_timeout_s or 0 for one in manifests), default=0)
    config = with_service_timeouts(config, request_s, command_s, report)
    if not manifests or not all(one.has_generic_adapter for one in manifests):
        return config
    service, http = config.service, config.http
    if not report.is_given(("service", "listen")):
        service = replace(service, listen="http")
    elif service.listen != "http":
        message = "the image wraps an HTTP service, and only the HTTP port checks requests and removes forged headers"
        report.error(("service", "listen"), message, 'write listen = "http"')
    if not report.is_given(("service", "determinism")):
        service = replace(service, determinism="best-effort")
    if not report.is_given(("http", "forwarded_headers")):
        http = replace(http, forwarded_headers=True)
    return replace(config, service=service, http=http)


def _manifests(config: Config) -> list["Manifest"]:
    names = {server.image for server in config.server if server.image}
    if not names or (config.hypervisor.driver == "subprocess" and config.service.command):
        return []
    from images.catalog import Catalog  # imported late: many cells use no images
    from images.errors import ImageError

    catalog = Catalog(Path(config.hypervisor.image_dir))
    found = []
    for name in names:
        try:
            found.append(catalog.resolve(name, is_fault_injection_allowed=True))
        except (ImageError, OSError, ValueError):
            continue  # the image is on another host, or the error is reported at boot
    return [image.manifest for image in found]
