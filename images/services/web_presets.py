"""Selects a description's web preset. Each runs one worker, and is configured so that replicas reply identically.

The barrier depends on there being only one worker: it answers the probe only after it has finished the previous
request.
"""

from typing import Final

from exec_wrapper.adapters.description import Barrier
from images.services.presets.apache import apache_tier
from images.services.presets.gunicorn import gunicorn_tier
from images.services.presets.node import node_tier
from images.services.presets.php import PHP_SESSIONS, php_tier
from images.services.presets.rack import rack_tier
from images.services.presets.tier import WebTier, setting_text
from images.services.schema import ServiceDescription

__all__ = ["PHP_SESSIONS", "WEB_SECTIONS", "WebTier", "setting_text", "socket_address", "web_tier"]

WEB_SECTIONS: Final = ("php", "gunicorn", "rack", "node", "apache", "http")


def web_tier(service: ServiceDescription) -> WebTier:
    """Return the web tier of a checked description, which has one of the `WEB_SECTIONS`."""
    if service.php is not None:
        return php_tier(service, service.php)
    if service.gunicorn is not None:
        return gunicorn_tier(service, service.gunicorn)
    if service.rack is not None:
        return rack_tier(service, service.rack)
    if service.node is not None:
        return node_tier(service.node)
    if service.apache is not None:
        return apache_tier(service, service.apache)
    assert service.http is not None
    address = socket_address(service.http.socket)
    return WebTier(address, Barrier(address, service.http.barrier or ""))


def socket_address(socket: str) -> str:
    """Convert a socket in `service.toml` to the adapter's address format."""
    return f"unix:{socket}" if socket.startswith("/") else f"tcp:{socket}"
