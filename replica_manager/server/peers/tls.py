"""TLS contexts of a member: mutual authentication, TLS 1.3 only, and only the cell's certificate authorities.

Source: RFC 8446; Python's `ssl`.
"""

import os
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from agreement.identifiers import MemberId
from replica_manager.config.key_files import MEMBER_SERVER_NAME, identity_uri, is_superseded, member_files, revoked_keys
from replica_manager.server.peers.errors import LinkRefused, RefusalReason, TransportError
from replica_manager.server.peers.hello import HELLO_PROTOCOL
from replica_manager.system.certificate_fields import key_id


@dataclass(frozen=True, slots=True)
class PeerCredentials:
    """A member's key files, and the identities that it expects of the other members."""

    authority: Path
    certificate: Path
    key: Path
    identity_uri: Callable[[MemberId], str]
    """The identity that a member's certificate must carry: `spare://<cell>/<member>`."""


class _PeerContext(ssl.SSLContext):
    """A context that knows where the revocations are, so that `peer_identity` can check them."""

    key_directory: Path


class PeerTls:
    """Creates TLS contexts, and reloads them when a key file changes, so that `spare keys renew` needs no restart."""

    def __init__(self, credentials: PeerCredentials, *, says_hello: bool = True) -> None:
        """Load the files at once, so that an error in them shows at startup.

        With `says_hello`, the handshake offers the `Hello` greeting; see `hello`.

        Raises:
            TransportError: a file is missing or unreadable, or the key does not match the certificate.
        """
        self._credentials = credentials
        self._says_hello = says_hello
        self._stamp: tuple[int, ...] = ()
        self._contexts: dict[bool, ssl.SSLContext] = {}
        self._management: tuple[object, ssl.SSLContext] | None = None
        self.context(is_dialer=True)

    def context(self, *, is_dialer: bool) -> ssl.SSLContext:
        """Return the context for the dialing or the accepting end.

        Raises:
            TransportError: as in the constructor. This also happens briefly while a renewal has replaced only one of
                key and certificate, so the caller should retry.
        """
        files = (self._credentials.authority, self._credentials.certificate, self._credentials.key)
        try:
            stamp = tuple(os.stat(path).st_mtime_ns for path in files)
            if stamp != self._stamp:
                self._contexts = {is_dialer: self._load(is_dialer, files[0]) for is_dialer in (True, False)}
                self._stamp = stamp
        except (OSError, ssl.SSLError) as error:
            names = ", ".join(str(path) for path in files)
            raise TransportError(f"the key files of this member cannot be loaded ({names}): {error}") from error
        return self._contexts[is_dialer]

    def management_context(self, operators: Path) -> ssl.SSLContext:
        """Return the context that accepts operators certified by the authority in `operators`, or no one without it.

        A connection with the server name `MEMBER_SERVER_NAME` switches to the context that accepts members.

        Raises:
            TransportError, OSError: a file cannot be loaded.
        """
        members, has_operators = self.context(is_dialer=False), operators.exists()
        stamp = members, has_operators and operators.stat().st_mtime_ns

        def choose(tls: ssl.SSLObject | ssl.SSLSocket, name: str | None, _context: object) -> None:
            if name == MEMBER_SERVER_NAME:
                tls.context = members

        if self._management is None or self._management[0] != stamp:
            self._management = stamp, self._load(False, operators if has_operators else None)
            self._management[1].sni_callback = choose
        return self._management[1]

    def identities(self, members: list[MemberId]) -> dict[str, MemberId]:
        """Return the member for each certificate identity."""
        return {self._credentials.identity_uri(member): member for member in members}

    def _load(self, is_dialer: bool, authority: Path | None) -> ssl.SSLContext:
        context = _PeerContext(ssl.PROTOCOL_TLS_CLIENT if is_dialer else ssl.PROTOCOL_TLS_SERVER)
        context.key_directory = self._credentials.authority.parent
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        # A member is identified by the URI in its certificate (see `peer_identity`), not by a host name.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        if not is_dialer:
            # Never resume a session: it could outlive its certificate.
            context.num_tickets = 0
        context.load_cert_chain(self._credentials.certificate, self._credentials.key)
        if authority is not None:
            context.load_verify_locations(authority)
        if self._says_hello:
            context.set_alpn_protocols([HELLO_PROTOCOL])
        return context


def peer_identity(tls: ssl.SSLObject) -> str:
    """Return the URI in a member's certificate, after the handshake.

    Raises:
        LinkRefused: the certificate does not have exactly one URI, or its key is revoked.
    """
    uri, context = certificate_uri(tls), tls.context
    if not isinstance(context, _PeerContext):
        return uri
    certificate = tls.getpeercert(binary_form=True) or b""
    try:
        revoked = revoked_keys(context.key_directory)
        is_former = is_superseded(context.key_directory, uri.rpartition("/")[2], certificate)
    except OSError as error:
        raise LinkRefused(RefusalReason.OWN_KEYS, f"the revocations cannot be read: {error}") from error
    if is_former or (revoked and peer_key_id(certificate) in revoked):
        raise LinkRefused(RefusalReason.IDENTITY, f"this key of {uri} is revoked")
    return uri


def peer_key_id(certificate: bytes) -> str:
    """Return the id of a peer's key. Raises `LinkRefused` for a kind of key that the cell never issues."""
    try:
        return key_id(certificate)
    except ValueError as error:
        raise LinkRefused(RefusalReason.IDENTITY, f"the certificate cannot be used: {error}") from error


def certificate_uri(tls: ssl.SSLObject) -> str:
    """Return the URI in the peer's certificate, after the handshake.

    Raises:
        LinkRefused: the certificate does not have exactly one URI.
    """
    certificate = tls.getpeercert() or {}
    names = cast(tuple[tuple[str, str], ...], certificate.get("subjectAltName", ()))
    uris = [value for kind, value in names if kind == "URI"]
    if len(uris) != 1:
        raise LinkRefused(RefusalReason.IDENTITY, f"certificate with {len(uris)} identities instead of one")
    return uris[0]


def peer_credentials(directory: Path, cell: str, member: MemberId) -> PeerCredentials:
    """Return the credentials of `member`, whose key files are in `directory`."""
    files = member_files(directory, member)
    return PeerCredentials(files.authority, files.certificate, files.key, lambda other: identity_uri(cell, other))
