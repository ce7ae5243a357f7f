"""The keys with which proxies connect to the servers of a cell with `mode = "spare"`.

Each proxy has one file, `proxies/<name>.pem`, with its certificate, its private key and the members' authority. The
identity `spare://<cell>/proxy/<name>` is neither a member's nor an operator's, so only `framed_address` accepts it.

A proxy cannot renew its certificate, and its expiry would take the site down. The certificate therefore lasts as long
as a new authority, and access ends by revocation.
"""

import datetime
import os
import re
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec

from replica_manager.admin.pki import keys, made, operators
from replica_manager.admin.pki.certificates import AUTHORITY_DAYS, is_due, key_id_of, leaf_certificate
from replica_manager.admin.pki.errors import KeysError
from replica_manager.config.key_files import PROXIES, proxy_uri, revoked_keys
from replica_manager.system.locks import locked

NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")


def proxy_name(host: str, kind: str = "front") -> str:
    """Return the name of a deployed proxy, `front` or `gateway`, given its host's name or IP address."""
    return re.sub(r"[^a-z0-9._-]", "-", f"{kind}-{host.lower()}")[:64]


def ensure_proxy_key(directory: Path, cell: str, name: str, now: datetime.datetime | None = None) -> Path:
    """Create the file of the proxy `name`, or renew it if it is due. Return its path.

    A renewal keeps the key, so that one revocation covers all its certificates. A revoked key is replaced.

    Raises:
        KeysError: the name is invalid, the authority or a valid key is missing, or a file cannot be read or written.
    """
    file, authority = _file(directory, name), keys.load_authority(directory, cell)
    # Of two proxies that start at once, one would otherwise keep a key that no file lists, and none can revoke.
    with locked(directory, os.O_DIRECTORY):
        made.require_unless_revoked(file, "proxy")
        _issue_if_due(file, cell, *authority, now or keys.utc_now())
        made.mark_key(file)
    return file


def _issue_if_due(
    file: Path,
    cell: str,
    authority_key: ec.EllipticCurvePrivateKey,
    authority: x509.Certificate,
    now: datetime.datetime,
) -> None:
    directory, name = file.parent.parent, file.stem
    authority_bytes, key = keys.certificate_bytes(authority), keys.new_key()
    if file.exists() and _is_accepted(present := keys.load_certificate(file), authority, directory):
        if not is_due(present, now) and file.read_bytes().endswith(authority_bytes):
            return
        key = keys.load_key(file)
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(proxy_uri(cell, name))])
    issued = leaf_certificate(
        name, key.public_key(), names, authority_key, authority, now, AUTHORITY_DAYS, may_serve=False
    )
    keys.write_private(file, keys.certificate_bytes(issued) + keys.key_bytes(key) + authority_bytes)


def revoke_proxy_key(directory: Path, cell: str, name: str) -> None:
    """Revoke the key of the proxy `name`. `distribution` takes the revocation to the members.

    Raises:
        KeysError: there is no such proxy, or as for `operators.revoke`.
    """
    if not (key_id := key_of(directory, name)):
        raise KeysError(f"there is no proxy {name!r}: see 'spare keys proxy list'")
    operators.init_operators(directory, cell, "admin")  # A one-machine cell has had no need of that authority.
    operators.revoke(directory, cell, key_id, f"proxy-{name}")


def key_of(directory: Path, name: str) -> str:
    """Return the id of the proxy's key, even if its file is lost; empty if it never had one. Raises `KeysError`."""
    return made.last_key(_file(directory, name))


def list_proxies(directory: Path) -> list[operators.Operator]:
    """Return the certificates of the proxies in a key directory, by name, including revoked ones."""
    found = {file: keys.load_certificate(file) for file in sorted(directory.glob(f"{PROXIES}/*.pem"))}
    return [
        operators.Operator(file.stem, "proxy", certificate.not_valid_after_utc, key_id_of(certificate), file)
        for file, certificate in found.items()
    ]


def _file(directory: Path, name: str) -> Path:
    if not NAME.fullmatch(name):
        raise KeysError(f"{name!r} is not a valid name: use up to 64 of a-z, 0-9 and ._-")
    return directory / PROXIES / f"{name}.pem"


def _is_accepted(certificate: x509.Certificate, authority: x509.Certificate, directory: Path) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature:
        return False
    return key_id_of(certificate) not in revoked_keys(directory)
