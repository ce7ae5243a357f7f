"""The control methods that read and update a member's certificates and revocations.

A member stores only what an authority has signed, so it need not trust the sender. A revocation is a
certificate from the operators' authority that names the revoked key. It comes with a private key that has no other
use, because `ssl` can verify a certificate only in a handshake. Revocations are only ever added, so copies can be
merged in any order.
"""

import asyncio
import contextlib
import re
import ssl
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from agreement.identifiers import MemberId
from replica_manager.config.key_files import (
    OPERATORS_AUTHORITY,
    REVOKED,
    identity_uri,
    mark_revocations,
    member_files,
    stored_revocations,
)
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import Control, Handler
from replica_manager.protocol.control_results import Certificates, Document, Revocations
from replica_manager.server.peers.errors import LinkRefused
from replica_manager.server.peers.tls import certificate_uri
from replica_manager.system.certificate_fields import IGNORE_TIME, expiry_in, key_id, start_in
from replica_manager.system.durable_files import replace_file, sync_directory


class KeyStore:
    """The key directory of one member."""

    def __init__(self, directory: Path, cell: str, member: MemberId, on_revoked: Callable[[str], None]) -> None:
        """`on_revoked` receives the name of the operator or member whose key was newly revoked."""
        self.directory = directory
        self._cell, self._member = cell, member
        self._files = member_files(directory, member)
        self._lock = asyncio.Lock()
        self.applied = stored_revocations(directory)
        """The revoked keys that no open connection uses. Another process may add files to the directory."""
        self._on_revoked = on_revoked

    def by_name(self) -> dict[str, Handler]:
        """Return the handlers for the control socket."""
        return (
            Control.certificates.served_by(self.certificates)
            | Control.revocations.served_by(self.revocations)
            | Control.install_certificate.served_by(self.install_certificate)
            | Control.install_revocation.served_by(self.install_revocation)
        )

    def certificates(self) -> Certificates:
        """Return this member's certificate and that of the members' authority."""
        return {"certificate": self._files.certificate.read_text(), "authority": self._files.authority.read_text()}

    def revocations(self, known: Sequence[str] = ()) -> Revocations:
        """Return the ids of all revoked keys, and the revocations of those that are not in the list `known`."""
        held = self.held()
        new = [(self.directory / REVOKED / f"{key}.pem").read_text() for key in held.difference(known)]
        return {"keys": sorted(held), "new": new}

    def held(self) -> set[str]:
        """Return the applied revocations whose files are there. A lost one stays in force, and is fetched again."""
        return self.applied & stored_revocations(self.directory)

    async def install_certificate(self, certificate: str, authority: str) -> Document:
        """Replace the certificates with the renewed `certificate` and `authority`. The keys stay the same."""
        await self._verified(self._store_certificates, certificate, authority)
        return {"installed": True}

    async def install_revocation(self, revocation: str, holder: str = "") -> Document:
        """Store `revocation`, and close the connections that use the revoked key. `holder` is for the audit log."""
        key, holder = await self._verified(self._store_revocation, revocation, holder)
        with contextlib.suppress(OSError):  # `apply_files` tries again
            mark_revocations(self.directory)
        return {"installed": self._apply(key, holder)}

    async def apply_files(self) -> None:
        """Close the connections whose keys another process has revoked by adding files to the directory.

        Raises:
            OSError: the directory cannot be read.
        """
        for key in sorted(stored_revocations(self.directory) - self.applied):
            holder, text = "unknown", (self.directory / REVOKED / f"{key}.pem").read_text(errors="replace")
            with contextlib.suppress(RequestRefused):  # the name of the file alone keeps new connections out too
                _, holder = await self._verified(self._store_revocation, text, "")
            self._apply(key, holder)
        mark_revocations(self.directory)

    def _apply(self, key: str, holder: str) -> bool:
        if is_new := key not in self.applied:
            self.applied.add(key)
            self._on_revoked(holder)
        return is_new

    async def _verified(self, store: Callable[..., Any], *documents: str) -> Any:
        try:
            async with self._lock:
                return await asyncio.to_thread(store, *documents)
        except (ValueError, LinkRefused, ssl.SSLError) as error:
            raise RequestRefused("bad_request", f"the certificate is not accepted: {error}") from error
        except OSError as error:
            raise RequestRefused("no_effect", f"the key directory cannot be used: {error}") from error

    def _store_certificates(self, certificate: str, authority: str) -> None:
        files = {self._files.authority: authority, self._files.certificate: certificate}
        for path, text in files.items():
            if text.count("-----BEGIN") != 1:
                raise ValueError(f"{path.name} must contain exactly one certificate")
            new, old = ssl.PEM_cert_to_DER_cert(text), ssl.PEM_cert_to_DER_cert(path.read_text())
            is_postdated = start_in(old).timestamp() > time.time()  # a clock that was far ahead has issued it
            if key_id(new) != key_id(old) or (expiry_in(new) < expiry_in(old) and not is_postdated):
                raise ValueError(f"{path.name} has another key, or expires earlier than the present one")
        if self._identity(certificate, self._files.key, authority) != identity_uri(self._cell, self._member):
            raise ValueError("it belongs to another member")
        for path, text in files.items():
            replace_file(path, text.encode())

    def _store_revocation(self, revocation: str, stated_holder: str) -> tuple[str, str]:
        identity = self._identity(revocation, None, (self.directory / OPERATORS_AUTHORITY).read_text())
        found = re.fullmatch(rf"spare://{self._cell}/revoked/([0-9a-f]+)/(.+)", identity)
        if found is None or stated_holder not in ("", found[2]):
            raise ValueError("it is not a revocation of this holder's key in this cell")
        path = self.directory / REVOKED / f"{found[1]}.pem"
        if not path.exists():
            path.parent.mkdir(mode=0o700, exist_ok=True)
            sync_directory(self.directory)
            replace_file(path, revocation.encode())
        return found[1], found[2]

    def _identity(self, certificate: str, key: Path | None, authority: str) -> str:
        """Verify `certificate` and its `key` against `authority` in an in-memory handshake, and return its URI."""
        presenter, verifier = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        with tempfile.NamedTemporaryFile("w", dir=self.directory, prefix=".") as file:
            file.write(certificate)
            file.flush()
            presenter.load_cert_chain(file.name, key, password="")
        verifier.check_hostname = False
        verifier.verify_flags |= ssl.VERIFY_X509_STRICT | _CHECK_AUTHORITY_SIGNATURE
        if key is None:  # a revocation holds for ever, and no wrong clock may delay it
            verifier.verify_flags |= IGNORE_TIME
        verifier.load_verify_locations(cadata=authority)
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        client, server = verifier.wrap_bio(back, there), presenter.wrap_bio(there, back, server_side=True)
        for end in (client, server):
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
        client.do_handshake()
        return certificate_uri(client)


_CHECK_AUTHORITY_SIGNATURE = 0x4000
"""OpenSSL's X509_V_FLAG_CHECK_SS_SIGNATURE. Without it, anyone could wrap the authority's key in a new certificate."""
