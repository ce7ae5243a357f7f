"""What the gateway of one site knows: its own copy of the rules, the API keys, and the key that signs its messages.

Of all this, an image gets only `guest_rule` of each rule, and the public keys.
"""

import os
import re
import ssl
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from exec_wrapper.protocol.description import ANY_HOST, OutsideRule
from images.errors import RecipeInvalid
from images.input_limits import read_limited
from images.services.schema import CallKind, Mail, Outside, ServiceDescription
from images.services.secrets import create_secret, read_secret
from images.typed_text import NotText, decode_text
from replica_manager.system.durable_files import replace_file

GATEWAY_DIRECTORY_NAME: Final = "gateway"
"""The gateway's secrets are in this subdirectory of the site's secrets."""
SIGNING_KEY: Final = "signing-key"
"""An Ed25519 private key in hexadecimal. The name of a description's secret cannot contain a hyphen."""
NEXT_SIGNING_KEY: Final = "signing-key.next"
"""If this file exists, images accept its key too, so that it can replace `SIGNING_KEY` while the cell runs."""
SETTINGS_FILE: Final = "gateway.json"
_BEGIN, _END = "-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"


class GatewaySettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Everything that a gateway needs. It refers to no file."""

    name: str
    """The name of the service's image."""
    signing_key: bytes
    """The 32 bytes of an Ed25519 private key."""
    url: str = "http://127.0.0.1:8080"
    """The site's own URL."""
    request_timeout_s: int = 30
    mail: Mail | None = None
    outside: tuple[Outside, ...] = ()
    """The rules, each with its `kind`; see `single_kind_rules`."""
    secrets: dict[str, str] = {}
    """The value of each `secret` and `password`, by name."""
    authorities: dict[str, str] = {}
    """The content of each `ca_file`, by the value of that key, for `ssl.create_default_context(cadata=...)`."""

    @property
    def calls_any_host(self) -> bool:
        """Whether a rule allows calls to any public host."""
        return any(rule.url == ANY_HOST for rule in self.outside)

    def __repr__(self) -> str:
        return f"GatewaySettings(name={self.name!r}, secrets={sorted(self.secrets)})"


def single_kind_rules(rules: Iterable[Outside]) -> Iterator[Outside]:
    """Yield the rules with `kind` set. A rule without it becomes a lookup for GET and HEAD, and an effect otherwise."""
    for rule in rules:
        kinds = {method: rule.kind or default_kind(method) for method in rule.methods}
        for kind in dict.fromkeys(kinds.values()):
            yield msgspec.structs.replace(rule, kind=kind, methods=[name for name in kinds if kinds[name] == kind])


def default_kind(method: str) -> CallKind:
    """Return the kind of a call whose rule names none."""
    return "lookup" if method in ("GET", "HEAD") else "effect"


def guest_rule(rule: Outside) -> OutsideRule:
    """Return the part of one of the `single_kind_rules` that a domain needs."""
    assert rule.kind is not None
    return OutsideRule(rule.url, list(rule.methods), rule.kind, rule.timeout_s * 1000)


def secret_names(service: ServiceDescription) -> list[str]:
    """Return the names of the gateway's secrets that the operator provides."""
    names = (service.mail.password if service.mail else None, *(rule.secret for rule in service.outside))
    return list(dict.fromkeys(filter(None, names)))


def public_keys(secrets_directory: Path) -> list[str]:
    """Return the keys that an image accepts, in hexadecimal. The signing key is generated if it is missing.

    Raises:
        RecipeInvalid: a key is malformed.
        OSError: a key cannot be read or written.
    """
    directory = secrets_directory / GATEWAY_DIRECTORY_NAME
    create_secret(directory, SIGNING_KEY)
    keys = (_read_key(directory, name) for name in (SIGNING_KEY, NEXT_SIGNING_KEY) if (directory / name).exists())
    return sorted({public_key(key) for key in keys})


def read_signing_key(secrets_directory: Path) -> bytes:
    """Return the site's signing key.

    Raises:
        RecipeInvalid: it is missing or malformed.
        OSError: it cannot be read.
    """
    directory = secrets_directory / GATEWAY_DIRECTORY_NAME
    if not (directory / SIGNING_KEY).exists():
        hint = "`spare image build` creates it. If the image was built elsewhere, copy the key from there."
        raise RecipeInvalid(f"The gateway's signing key {directory / SIGNING_KEY} does not exist.", hint)
    return _read_key(directory, SIGNING_KEY)


def public_key(signing_key: bytes) -> str:
    """Return the public key of a signing key, in hexadecimal."""
    return Ed25519PrivateKey.from_private_bytes(signing_key).public_key().public_bytes_raw().hex()


def gateway_settings(service: ServiceDescription, directory: Path, secrets_directory: Path) -> GatewaySettings:
    """Return the settings for a checked description in `directory`.

    Raises:
        RecipeInvalid: a secret or a `ca_file` is missing or unusable.
    """
    own = secrets_directory / GATEWAY_DIRECTORY_NAME
    ca_files = [section.ca_file for section in (service.mail, *service.outside) if section and section.ca_file]
    try:
        return GatewaySettings(
            name=service.name,
            signing_key=read_signing_key(secrets_directory),
            url=service.url,
            request_timeout_s=service.request_timeout_s,
            mail=service.mail,
            outside=tuple(single_kind_rules(service.outside)),
            secrets={name: _read_provided(own, name) for name in secret_names(service)},
            authorities={name: read_authorities(directory / name) for name in ca_files},
        )
    except OSError as error:
        raise _unreadable(error) from error


def write_gateway_settings(settings: GatewaySettings, directory: Path) -> Path:
    """Write the settings, secrets included, to one file in `directory` that only its owner can read; return the file.

    Raises:
        OSError: it cannot be written.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(directory / SETTINGS_FILE, msgspec.json.encode(settings, order="sorted") + b"\n")
    return directory / SETTINGS_FILE


def read_gateway_settings(place: Path) -> GatewaySettings:
    """Return what `write_gateway_settings` wrote, given the file or its directory.

    Raises:
        RecipeInvalid: the file is missing or damaged.
    """
    path = place / SETTINGS_FILE if os.path.isdir(place) else place
    try:
        return msgspec.json.decode(path.read_bytes(), type=GatewaySettings)
    except OSError as error:
        raise _unreadable(error) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        hint = "`spare deploy` writes this file again."
        raise RecipeInvalid(f"The gateway's settings {path} are damaged: {error}.", hint) from error


def read_authorities(path: Path) -> str:
    """Return the certificates in a `ca_file`, without the text around them.

    Raises:
        RecipeInvalid: it is not text, or has no certificate, or a malformed one.
        OSError: it cannot be read.
    """
    try:
        content = decode_text(read_limited(path))
    except NotText as error:
        raise RecipeInvalid(f"{path} {error}.", error.hint) from error
    bodies = re.findall(rf"{_BEGIN}([A-Za-z0-9+/=\s]+){_END}", content)
    text = "".join("\n".join([_BEGIN, *body.split(), _END, ""]) for body in bodies)
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text)
    except (ssl.SSLError, ValueError) as error:
        hint = f"Name a file that starts with {_BEGIN}."
        raise RecipeInvalid(f"{path} is not a certificate in PEM format.", hint) from error
    return text


def _read_provided(directory: Path, name: str) -> str:
    hint = "Write the API key or password into this file, as one line."
    if not (directory / name).exists():
        raise RecipeInvalid(f"The gateway's secret {directory / name} does not exist.", hint)
    try:
        return read_secret(directory, name, is_trimmed=True)
    except RecipeInvalid as error:
        raise RecipeInvalid(str(error), hint) from error


def _read_key(directory: Path, name: str) -> bytes:
    text = read_secret(directory, name, is_trimmed=True)
    if not re.fullmatch(r"[0-9a-fA-F]{64}", text):
        hint = "Restore the file, or create a key with `openssl rand -hex 32`."
        raise RecipeInvalid(f"The signing key {directory / name} must be 64 hexadecimal digits.", hint)
    return bytes.fromhex(text)


def _unreadable(error: OSError) -> RecipeInvalid:
    hint = "The gateway's user must be able to read it."
    return RecipeInvalid(f"{error.filename} cannot be read: {error.strerror}.", hint)
