"""The TCP addresses at which the adapter takes a service's mail and calls. No I/O."""

from urllib.parse import urlsplit

from exec_wrapper.protocol.description import Description

SMTP = ("127.0.0.1", 25)
NAME_SERVER = ("127.0.0.1", 53)
DEFAULT_PORTS = {"http": 80, "https": 443}


def tcp_addresses(description: Description) -> list[tuple[str, int]]:
    """Return `SMTP` and the addresses for HTTP; none if the adapter shares its network with other programs."""
    if not description.has_own_network:
        return []
    ports = {urlsplit(rule.url).port or 0 for rule in description.outside}
    if ports:
        ports.update(DEFAULT_PORTS.values())  # A call with the wrong scheme is reported only if something listens.
    mail = [] if description.leaves_smtp_port else [SMTP]
    return [*mail, *((description.outside_address, port) for port in sorted(ports) if port)]
