"""Takes revocations and renewed certificates to the running members. No member's private key leaves its host.

On a workstation this acts as the operator. On a server it acts as that server, whose role allows only this.
"""

import datetime
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509

from agreement.identifiers import MemberId
from replica_manager.admin import connections
from replica_manager.admin.control_client import ANSWER_TIMEOUT_S, ControlClient
from replica_manager.admin.members import ask_members, in_parallel
from replica_manager.admin.pki.certificates import identity_of, is_due, key_id_of
from replica_manager.admin.pki.errors import KeysError
from replica_manager.admin.pki.keys import certificate_bytes, load_certificate, recertify, utc_now
from replica_manager.admin.pki.operators import restore_revocations
from replica_manager.config.key_files import (
    MEMBER_SERVER_NAME,
    REVOKED,
    member_files,
    member_name,
    revoked_keys,
    stored_revocations,
)
from replica_manager.config.paths import CellPaths, key_directory
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError
from replica_manager.protocol.control_methods import Control
from replica_manager.system.certificate_fields import IGNORE_TIME


@dataclass(frozen=True, slots=True)
class Delivery:
    """The outcome for one member."""

    member: MemberId
    problem: str = ""
    """Why the member was not brought up to date; empty if it was."""
    is_renewed: bool = False


def distribute(config: Config) -> list[MemberId]:
    """Send the revocations to all members, and return the members that were not reached."""
    return [delivery.member for delivery in send_revocations(config) if delivery.problem]


def send_revocations(config: Config) -> list[Delivery]:
    """Send each member the revocations that it lacks."""
    return _visit_all(config, lambda _member, _client: False)


def renew_members(config: Config, *, always: bool = False, now: datetime.datetime | None = None) -> list[Delivery]:
    """Send the revocations, and certify the present key of each member whose certificate or authority is due.

    A member is reached only at its address in the cell file, and proves in the handshake that it holds its key.
    """
    directory = key_directory(config)

    def renew(member: MemberId, client: ControlClient) -> bool:
        return _renew(config.cell.name, directory, member, client, now or utc_now(), always=always)

    return _visit_all(config, renew)


def expiry_in_use(config: Config) -> dict[MemberId, str | ControlError]:
    """Return when the certificate that each member uses expires, or why that is unknown."""

    def ask(_member: MemberId, client: ControlClient) -> str:
        certificate = client.call(Control.status()).certificate
        return certificate.expires if certificate else "unknown"

    return ask_members(config, connections.members_of(config), ask, ANSWER_TIMEOUT_S)


def _visit_all(config: Config, act: Callable[[MemberId, ControlClient], bool]) -> list[Delivery]:
    """Send each member its missing revocations, and then call `act`, which returns whether it has renewed."""
    directory = key_directory(config)
    restore_revocations(directory, config.cell.name)

    def visit(member: MemberId) -> Delivery:
        try:
            with _connect(config, member) as client:
                _send_missing(directory, client)
                return Delivery(member, is_renewed=act(member, client))
        except (KeysError, OSError, ValueError) as error:
            return Delivery(member, str(error))

    results = in_parallel(connections.members_of(config), visit)
    return [sent if isinstance(sent, Delivery) else Delivery(member, str(sent)) for member, sent in results.items()]


def _connect(config: Config, member: MemberId) -> ControlClient:
    if connections.is_local(config, member):
        return connections.connect(config, member)
    server_name = None
    own = next((peer for peer in connections.members_of(config) if connections.is_local(config, peer)), None)
    if own is not None:
        files, server_name = member_files(CellPaths.of(config).keys, own), MEMBER_SERVER_NAME
        context = connections.client_context(files.certificate, files.key, files.authority)
    else:
        context = connections.operator_context(config)
        connections.require_unexpired(config)
    context.verify_flags |= IGNORE_TIME  # a member that was off for months needs renewal most of all
    return connections.connect_tls(config, member, context, ANSWER_TIMEOUT_S, server_name)


def _send_missing(directory: Path, client: ControlClient) -> None:
    own = stored_revocations(directory)
    theirs = client.call(Control.revocations(known=sorted(own)))
    for key in sorted(own - set(theirs["keys"])):
        file = directory / REVOKED / f"{key}.pem"
        holder = identity_of(load_certificate(file)).rpartition("/")[2]
        client.call(Control.install_revocation(holder=holder, revocation=file.read_text()))


def _renew(
    cell: str, directory: Path, member: MemberId, client: ControlClient, now: datetime.datetime, *, always: bool
) -> bool:
    """Send the member a new certificate if one is due, or with `always`. Return whether it did."""
    shown = client.call(Control.certificates())
    # Over TLS, certify only the key that the handshake has proved.
    present = _parse(client.peer_certificate or shown["certificate"])
    if key_id_of(present) in revoked_keys(directory):
        raise KeysError(f"the key of {member_name(member)} is revoked: replace this member")
    theirs, ours = _parse(shown["authority"]), load_certificate(directory / "authority.crt")
    if not (always or is_due(present, now) or (is_due(theirs, now) and not is_due(ours, now))):
        return False
    # Send the authority's certificate that expires last, among those that are already valid.
    authority = max(theirs, ours, key=lambda issuer: (issuer.not_valid_before_utc <= now, issuer.not_valid_after_utc))
    renewed = recertify(directory, cell, member, present, now)
    certificate, issuer = certificate_bytes(renewed).decode(), certificate_bytes(authority).decode()
    client.call(Control.install_certificate(certificate=certificate, authority=issuer))
    return True


def _parse(text: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(text.encode())
