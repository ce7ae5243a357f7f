"""The checks of `[mail]` and `[[outside]]` that involve several keys, or the files next to the description."""

import ipaddress
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from exec_wrapper.protocol.description import ANY_HOST
from exec_wrapper.protocol.other_protocols import BY_PORT
from exec_wrapper.protocol.outside_messages import split_url
from images.errors import RecipeInvalid
from images.services.compiler import source_files
from images.services.gateway import GATEWAY_DIRECTORY_NAME, default_kind, read_authorities
from images.services.schema import TEMPLATES, Mail, Outside, ServiceDescription
from images.services.secrets import SECRETS_DIRECTORY_NAME, read_secret
from replica_manager.config.findings import Report
from replica_manager.config.positions import KeyPath

_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_SMTP_PORT: Final = 25
_HOST_NAME: Final = re.compile(r"(?:(?!-)[a-z0-9-]{1,63}(?<!-)(?:\.|\Z))+")
_OWN_HEADERS: Final = ("connection", "content-length", "host", "idempotency-key", "transfer-encoding", "upgrade")
_SEARCHED_CHARACTERS_MIN: Final = 12
"""A shorter secret could be in a file by chance."""
_NOT_IN_IMAGE: Final = "remove it there, or give the service a dummy value; the gateway adds the secret to each call"


def check_outside(service: ServiceDescription, directory: Path, report: Report) -> None:
    """Check the sections of a description that is in `directory`."""
    sections: dict[KeyPath, Mail | Outside] = {("outside", index): rule for index, rule in enumerate(service.outside)}
    if service.mail is not None:
        sections["mail",] = service.mail
        _check_mail(service.mail, report)
    for index, rule in enumerate(service.outside):
        if rule.url == ANY_HOST:
            _check_any_host(service, index, report)
            continue
        _check_credential(rule, ("outside", index), report)
        if _check_url(service, rule, ("outside", index, "url"), report):
            _check_calls(service, index, report)
    for path, section in sections.items():
        _check_connection(section, path, directory, report)
        key, name = ("password", section.password) if isinstance(section, Mail) else ("secret", section.secret)
        if name is not None:
            _check_secret(service, name, (*path, key), directory, report)
    for index, process in enumerate(service.process):
        if service.mail is not None and process.ready == f"127.0.0.1:{_SMTP_PORT}":
            message = f"the adapter accepts the service's mail on port {_SMTP_PORT}"
            report.error(("process", index, "ready"), message, "remove the mail server, or remove [mail]")
    _check_leaks(service, directory, report)


def is_own_url(service: ServiceDescription, url: str) -> bool:
    """Return whether a URL leads to the site itself, perhaps by a redirect between HTTP and HTTPS."""
    own, other = _origin(service.url), _origin(url)
    return own is not None and other is not None and (own == other or {own, other} == {(own[0], 80), (own[0], 443)})


def is_rule_host(host: str) -> bool:
    """Return whether `/etc/hosts` can lead a host, in lower case, to the adapter."""
    return bool(_HOST_NAME.fullmatch(host)) and host != "localhost" and not re.fullmatch(r"[0-9.]+", host)


def _check_mail(mail: Mail, report: Report) -> None:
    if not mail.senders:
        report.error(("mail", "senders"), "no sender is allowed", 'write ["@DOMAIN"] or ["NAME@DOMAIN"]')
    if (mail.user is None) != (mail.password is None):
        given, missing = ("user", "password") if mail.user else ("password", "user")
        report.error(("mail", given), f"needs `{missing}` too", uses=(("mail", missing),))
    if mail.relay is None:
        for key in ("user", "ca_file", "address"):
            if getattr(mail, key) is not None:
                message = "has no effect without `relay`, and mail waits in the outbox"
                report.warning(("mail", key), message, 'add relay = "HOST:PORT"', uses=(("mail", "relay"),))
        return
    host, port = _split(mail.address or mail.relay)
    uses = (("mail", "tls"), ("mail", "address"))
    if mail.tls == "none" and not _is_loopback(host):
        message = f"mail to {host} would not be encrypted"
        report.error(("mail", "tls"), message, 'write "starttls" or "implicit"; "none" is for loopback', uses=uses)
    elif (port, mail.tls) in ((465, "starttls"), (25, "implicit"), (587, "implicit")):
        usual = "implicit" if port == 465 else "starttls"
        report.warning(("mail", "relay"), f"port {port} usually needs another `tls`", f'tls = "{usual}"', uses=uses)


def _check_any_host(service: ServiceDescription, index: int, report: Report) -> None:
    rule, path = service.outside[index], ("outside", index)
    hint = "give that host a rule of its own, which takes precedence"
    if key := next((name for name in ("secret", "header", "field", "prefix") if getattr(rule, name)), None):
        report.error((*path, key), "a rule for any host would send the secret to any host", hint)
    if rule.address is not None:
        report.error((*path, "address"), "a rule for any host reaches only public addresses", hint)
    if rule.kind in (None, "effect"):
        message = 'a rule for any host needs kind = "lookup" or kind = "deferred"'
        hint = "an effect needs a rule with its host, because all other writes wait for it"
        report.error((*path, "kind" if rule.kind else "url"), message, hint, uses=[(*path, "kind")])
    for port in _DEFAULT_PORTS.values():
        if _listens_on(service, port):
            report.error((*path, "url"), f"the service itself listens on port {port}", "give the service another port")
    _check_calls(service, index, report)


def _listens_on(service: ServiceDescription, port: int) -> bool:
    """Return whether the service itself occupies a port.

    A container's port does not count, because the shim narrows its server's address to 127.0.0.1.
    """
    sockets = [process.ready for process in service.process] + [service.http.socket if service.http else ""]
    preset_ports = [preset.port for preset in (service.node, service.java) if preset]
    return f"127.0.0.1:{port}" in sockets or port in preset_ports


def _check_credential(rule: Outside, path: KeyPath, report: Report) -> None:
    uses = [(*path, key) for key in ("secret", "header", "field", "methods", "url", "address")]
    place = "header" if rule.header else "field" if rule.field else ""
    if rule.header and rule.field:
        report.error((*path, "field"), "the secret goes either into `header` or into `field`", "remove one of the two")
    elif place and rule.secret is None:
        report.error((*path, place), "needs `secret`", "name a file in secrets/gateway/", uses=uses)
    elif rule.secret and not place:
        hint = 'for example, header = "Authorization" with prefix = "Bearer "'
        report.error((*path, "secret"), "needs `header` or `field`", hint, uses=uses)
    elif rule.prefix and not rule.header:
        report.error((*path, "prefix"), "needs `header`", uses=uses)
    elif rule.header and rule.header.lower() in _OWN_HEADERS:
        report.error((*path, "header"), f"the gateway sets {rule.header} itself", "name the header of the API key")
    elif rule.secret and rule.url.startswith("http:") and rule.address is None:
        report.error((*path, "url"), "the secret would cross the network without encryption", "use https", uses=uses)
    elif rule.prefix.lower() in ("bearer", "basic", "token"):
        report.warning((*path, "prefix"), "the secret follows without a blank", f'write "{rule.prefix} "')


def _check_url(service: ServiceDescription, rule: Outside, path: KeyPath, report: Report) -> bool:
    """Return whether the URL can be compared with others."""
    if (origin := _origin(rule.url)) is None:
        report.error(path, "the port is not between 1 and 65535")
        return False
    host, port = origin
    kinds = {rule.kind or default_kind(method) for method in rule.methods}
    uses = [(*path[:-1], "kind"), (*path[:-1], "methods"), ("url",)]
    is_own = is_own_url(service, rule.url)
    if is_own and "effect" in kinds:
        message = "an effect on the site's own URL would wait for itself, because an effect stops all other writes"
        report.error(path, message, 'write kind = "deferred", or use a [[periodic]] job', uses=uses)
    elif not _HOST_NAME.fullmatch(host):
        report.error(path, f"{host} is not a valid host name")
    elif not is_rule_host(host):
        hint = f'let the service call a name such as api.internal, and write address = "{host}:{port}"'
        report.error(path, f"a domain reaches the outside only through host names, not through {host}", hint)
    elif split_url(rule.url) is None:
        report.error(path, "the path has a segment `.` or `..`", "write the path as the server understands it")
    elif port == _SMTP_PORT:
        report.error(path, f"port {_SMTP_PORT} is for mail", "use [mail]")
    elif port in BY_PORT:
        hint = "switch that feature off; an application that needs it cannot run in a cell"
        report.error(path, f"port {port} is for {BY_PORT[port]}, but a rule carries only HTTP", hint)
    elif _listens_on(service, port):
        report.error(path, f"the service itself listens on port {port}", "give the service another port")
    else:
        if is_own and "lookup" in kinds:
            message = "a lookup on the site's own URL does not see the changes of the request that makes it"
            report.warning(path, message, 'write kind = "deferred" if the service ignores the answer', uses=uses)
        return True
    return False


def _check_calls(service: ServiceDescription, index: int, report: Report) -> None:
    rule, path = service.outside[index], ("outside", index)
    if not rule.methods:
        report.error((*path, "methods"), "no method is allowed", 'write ["GET"], for example')
    for at, other in enumerate(service.outside[:index]):
        shared = [method for method in dict.fromkeys(rule.methods) if method in other.methods]
        if shared and (split_url(rule.url) or rule.url) == (split_url(other.url) or other.url):
            line = report.positions.get(("outside", at))
            earlier = f"the rule in line {line}" if line else "an earlier rule"
            message, hint = f"{earlier} already covers {' and '.join(shared)} for this URL", "remove one of the two"
            uses = ((*path, "methods"), ("outside", at, "methods"))
            report.error((*path, "url"), message, f"{hint}, or give them different `methods`", uses=uses)
            return


def _check_connection(section: Mail | Outside, path: KeyPath, directory: Path, report: Report) -> None:
    relay = section.relay if isinstance(section, Mail) else None
    for key, value in (("relay", relay), ("address", section.address)):
        host, port = _split(value or "localhost:1")
        if port > 65535:
            report.error((*path, key), f"the port {port} is not between 1 and 65535")
        elif _ip_address(host) is None and (re.fullmatch(r"[0-9.]+", host) or not _HOST_NAME.fullmatch(host)):
            report.error((*path, key), f"{host} is neither a host name nor an IP address")
    if section.ca_file is None:
        return
    if section.tls == "none" if isinstance(section, Mail) else section.url.startswith("http:"):
        report.warning((*path, "ca_file"), "has no effect without TLS", "remove it")
    try:
        read_authorities(directory / section.ca_file)
    except OSError as error:
        report.error((*path, "ca_file"), f"{error.filename} cannot be read: {error.strerror}")
    except RecipeInvalid as error:
        report.error((*path, "ca_file"), str(error).rstrip("."), error.hint)


def _check_secret(service: ServiceDescription, name: str, path: KeyPath, directory: Path, report: Report) -> None:
    file = directory / SECRETS_DIRECTORY_NAME / GATEWAY_DIRECTORY_NAME / name
    if name in service.secrets:
        message = f"`{name}` is also in `secrets`, which are copied into the image"
        report.error(path, message, f"remove it from `secrets`, and keep it only in {file}")
    elif directory.resolve().parent != TEMPLATES.resolve():  # The secrets of a shipped description are in a catalog.
        # Only a warning, because the image can be built without it.
        try:
            read_secret(file.parent, name, is_trimmed=True)
        except (OSError, RecipeInvalid) as error:
            problem = error.strerror if isinstance(error, OSError) else "it is not one non-empty line of text"
            report.warning(path, f"the gateway cannot start without {file}: {problem}", "write the secret into it")


def _check_leaks(service: ServiceDescription, directory: Path, report: Report) -> None:
    """Report each way in which one of the gateway's secrets would enter the image."""
    own = directory / SECRETS_DIRECTORY_NAME / GATEWAY_DIRECTORY_NAME
    values = {}
    with suppress(OSError):
        for name in sorted(os.listdir(own)):
            with suppress(OSError, RecipeInvalid):
                values[name] = read_secret(own, name, is_trimmed=True).encode()
    values = {name: value for name, value in values.items() if len(value) >= _SEARCHED_CHARACTERS_MIN}
    for path, source in _image_inputs(service, directory) if os.path.isdir(own) else ():
        with suppress(OSError):  # The check of files reports it.
            if isinstance(source, Path) and source.resolve().is_relative_to(own.resolve()):
                report.error(path, f"{source} is one of the gateway's secrets, which must not enter the image")
                report.taint(path)
            content = source.read_bytes() if isinstance(source, Path) else source.encode()
            for name in (name for name, value in values.items() if value in content):
                subject = f"{source} contains" if isinstance(source, Path) else "contains"
                message = f"{subject} the gateway's secret `{name}`, which must not enter the image"
                report.error(path, message, _NOT_IN_IMAGE)


def _image_inputs(service: ServiceDescription, directory: Path) -> Iterator[tuple[KeyPath, Path | str]]:
    """Yield the files and texts in which an operator might put an API key."""
    for index, name in enumerate(service.secrets):
        yield ("secrets", index), directory / SECRETS_DIRECTORY_NAME / name
    for place, owner in service.variable_owners.items():
        for name, value in owner.environment.items():
            yield (*place, "environment", name), value
    for index, step in enumerate(service.step):
        yield ("step", index, "run"), step.run
    for index, rule in enumerate(service.outside):
        yield ("outside", index, "url"), rule.url
    for index, file in enumerate(service.file):
        yield ("file", index, "content"), file.content or ""
        with suppress(OSError):
            source = directory / (file.source or "")
            if file.source and not (directory / SECRETS_DIRECTORY_NAME).resolve().is_relative_to(source.resolve()):
                paths = source_files(source) if source.is_dir() else (source,)
                yield from ((("file", index, "source"), path) for path in paths if path.is_file())


def _origin(url: str) -> tuple[str, int] | None:
    """Return the host and port of a URL; None for an invalid port, or for the placeholder of an invalid URL."""
    try:
        parts = urlsplit(url)
        return parts.hostname or "", parts.port or _DEFAULT_PORTS[parts.scheme]
    except ValueError, KeyError:
        return None


def _split(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host.strip("[]").lower(), int(port)


def _ip_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _is_loopback(host: str) -> bool:
    address = _ip_address(host)
    return host == "localhost" if address is None else address.is_loopback
