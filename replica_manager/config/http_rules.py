"""Validation rules for the `[http]` section."""

from ipaddress import ip_network

from replica_manager.config.findings import Report
from replica_manager.config.positions import KeyPath
from replica_manager.config.schema import Config

CERTIFICATE: KeyPath = ("http", "tls_certificate")
KEY: KeyPath = ("http", "tls_key")
TRUSTED: KeyPath = ("http", "trusted_proxies")


def network_problem(text: str) -> str:
    """Return why `text` is not an IP address or network, or an empty string if it is one."""
    try:
        ip_network(text)
    except ValueError as error:
        return f"{error}; write an address such as 10.0.0.5, or a network such as 10.0.0.0/24"
    return ""


def check_http(config: Config, report: Report) -> None:
    """Report values that contradict each other or have no effect."""
    http = config.http
    for problem in filter(None, map(network_problem, http.trusted_proxies)):
        report.error(TRUSTED, problem)
    if bool(http.tls_certificate) != bool(http.tls_key):
        given, missing = (CERTIFICATE, KEY) if http.tls_certificate else (KEY, CERTIFICATE)
        report.error(given, f"needs {missing[-1]}", "both may name the same file", uses=(missing,))
    if http.proxy_protocol and not http.trusted_proxies:
        message = "needs trusted_proxies: only a trusted proxy may supply a client's address"
        report.error(("http", "proxy_protocol"), message, "add the load balancer to trusted_proxies", uses=(TRUSTED,))
    if http.trusted_proxies and not http.forwarded_headers:
        message = "the client addresses that these proxies supply are not passed to the service"
        report.warning(TRUSTED, message, "set forwarded_headers = true", uses=(("http", "forwarded_headers"),))
    for key, bound_path, bound in (
        ("target_bytes_max", ("http", "head_bytes_max"), http.head_bytes_max),
        ("head_bytes_max", ("limits", "request_bytes_max"), config.limits.request_bytes_max),
    ):
        if report.is_given(("http", key)) and getattr(http, key) > bound:
            message = f"has no effect above {bound_path[-1]} = {bound}"
            report.warning(("http", key), message, "raise that limit too", uses=(bound_path,))
    if config.service.listen != "http" and report.is_given(("http",)):
        message = 'applies only to `spare proxy`, because the servers have listen = "framed"'
        report.warning(("http",), message, uses=(("service", "listen"),))
