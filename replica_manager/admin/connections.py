"""Connects to a member: through its control socket if it runs on this machine, and otherwise over mutual TLS."""

import contextlib
import datetime
import os
import socket
import ssl
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import cast

from agreement.identifiers import MemberId
from replica_manager.admin.control_client import ANSWER_TIMEOUT_S, ControlClient
from replica_manager.config.address_plan import Endpoint
from replica_manager.config.key_files import (
    DEFAULT_OPERATOR,
    MEMBER_SERVER_NAME,
    OPERATORS,
    OPERATORS_AUTHORITY,
    identity_uri,
    is_superseded,
    member_files,
    member_name,
    revoked_keys,
)
from replica_manager.config.member_addresses import management_addresses
from replica_manager.config.paths import CellPaths, key_directory
from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.control_errors import (
    AccessDenied,
    ControlError,
    ControlTimeout,
    ControlUnavailable,
    NoCertificate,
    RequestRefused,
    Unreachable,
)
from replica_manager.protocol.control_roles import ADMIN, VIA, VIEWER
from replica_manager.protocol.identifiers import member_name as title
from replica_manager.system.certificate_fields import expiry_in, key_id
from replica_manager.system.tcp import keep_alive
lazy from replica_manager.admin.pki.operators import read_operator

OPERATOR_VARIABLE = "SPARE_OPERATOR"
"""The environment variable that selects an operator's certificate, by name or by the path of its file."""
CONNECT_TIMEOUT_S = 10.0
"""The limit for the TCP connection and for the TLS handshake, however long a response may take."""

_via = ContextVar("via", default="")


def members_of(config: Config) -> list[MemberId]:
    """Return the servers and then the witnesses."""
    servers = [MemberId.server(server.id) for server in config.server]
    return servers + [MemberId.witness(witness.id) for witness in config.witness]


def is_local(config: Config, member: MemberId) -> bool:
    """Return whether `member` has its files on this machine. If so, a missing control socket means that it is down."""
    if config.cell.kind == "one-machine" and member not in management_addresses(config):
        return True
    paths = CellPaths.of(config)
    state = paths.state("server" if member.is_server else "witness", member.number)
    return os.path.exists(state) or os.path.exists(paths.member_socket(member))


def is_all_local(config: Config) -> bool:
    """Return whether every server has its files on this machine."""
    return all(is_local(config, MemberId.server(server.id)) for server in config.server)


def operator_file(config: Config) -> Path:
    """Return the file with the operator's certificate and key that commands use. It may not exist."""
    chosen = os.environ.get(OPERATOR_VARIABLE, "")
    if "/" in chosen or chosen.endswith(".pem"):
        return Path(chosen).expanduser()
    name = f"{OPERATORS}/{chosen}.pem" if chosen else DEFAULT_OPERATOR
    beside = config.path.parent / "keys" / name
    return beside if os.path.exists(beside) else key_directory(config) / name


@contextlib.contextmanager
def via(note: str) -> Iterator[None]:
    """Add `note` to the audit records of the connections that this thread or task opens within the block."""
    token = _via.set(note)
    try:
        yield
    finally:
        _via.reset(token)


def own_role(config: Config) -> str:
    """Return `admin` or `viewer`: the role of the operator's certificate, or `admin` if only local sockets are used.

    Raises:
        KeysError: the certificate cannot be read.
    """
    file = operator_file(config)
    if not os.path.exists(file):
        return ADMIN if any(is_local(config, member) for member in members_of(config)) else VIEWER
    return read_operator(file).role


def connect(config: Config, member: MemberId, timeout_s: float = ANSWER_TIMEOUT_S) -> ControlClient:
    """Return a connection to `member`. `timeout_s` limits the wait for each response.

    Raises:
        AccessDenied: the operator's certificate is missing (`NoCertificate`), expired, revoked or not trusted.
        ControlTimeout: the member did not respond in time.
        ControlUnavailable: the member is down or cannot be reached.
    """
    try:
        client = ControlClient(CellPaths.of(config).member_socket(member), timeout_s)
    except ControlTimeout:
        raise
    except ControlUnavailable as error:
        is_foreign_socket = isinstance(error.__cause__, PermissionError)
        if is_local(config, member) and not (is_foreign_socket and os.path.exists(operator_file(config))):
            raise
    else:
        client.member = title(member)
        return _introduce(client) if _via.get() else client
    context = operator_context(config)
    try:
        return connect_tls(config, member, context, timeout_s)
    except AccessDenied:
        require_unexpired(config)  # It loads a large library, so it only explains a refusal.
        raise


def connect_as_peer(config: Config, member: MemberId, timeout_s: float) -> ControlClient:
    """Like `connect`. A server's host has no operator's certificate, and presents that of its server instead."""
    try:
        return connect(config, member, timeout_s)
    except NoCertificate:
        own = next((peer for peer in members_of(config) if peer.is_server and is_local(config, peer)), None)
        if own is None:
            raise
    files = member_files(CellPaths.of(config).keys, own)
    context = client_context(files.certificate, files.key, files.authority)
    return connect_tls(config, member, context, timeout_s, MEMBER_SERVER_NAME)


def operator_context(config: Config) -> ssl.SSLContext:
    """Return a TLS context that presents the operator's certificate.

    Raises:
        AccessDenied: the certificate is missing (`NoCertificate`) or damaged.
    """
    file = operator_file(config)
    if not os.path.exists(file):
        hint = f"create one with `spare keys operator add`, or select one with {OPERATOR_VARIABLE}"
        if (
            config.cell.kind == "hosts"
            and not os.path.exists(key_directory(config))
            and not os.getenv(OPERATOR_VARIABLE)
        ):
            file = config.path.parent / "keys" / DEFAULT_OPERATOR
            hint = "for a new cell, run `spare deploy`; otherwise ask an admin for one (`spare keys operator add`)"
        raise NoCertificate(f"there is no operator certificate {file}", hint)
    return client_context(file, file, file)


def require_unexpired(config: Config) -> None:
    """Raise `AccessDenied` if the operator's certificate has expired."""
    file = operator_file(config)
    with contextlib.suppress(ValueError):  # the member decides about a file in another layout
        first, end, _ = file.read_text().partition(ssl.PEM_FOOTER)
        if (expires := expiry_in(ssl.PEM_cert_to_DER_cert(first + end))) < datetime.datetime.now(datetime.UTC):
            hint = "renew it with `spare keys operator add NAME`"
            raise AccessDenied(f"the certificate {file} expired on {expires:%Y-%m-%d}", hint)


def client_context(certificate: Path, key: Path, authority: Path) -> ssl.SSLContext:
    """Return a TLS context that presents `certificate` and trusts the members' `authority`.

    Raises:
        AccessDenied: a file is missing or invalid.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # `connect_tls` checks the member's URI instead
    try:
        context.load_cert_chain(certificate, key, password="")
        context.load_verify_locations(authority)
    except OSError as error:
        reason = "it is damaged, or lacks its key" if isinstance(error, ssl.SSLError) else error.strerror
        raise AccessDenied(f"the certificate {certificate} cannot be used: {reason}", "see `spare keys`") from error
    return context


def connect_tls(
    config: Config, member: MemberId, context: ssl.SSLContext, timeout_s: float, server_name: str | None = None
) -> ControlClient:
    """Connect to the management port of `member`, and verify that this member answers.

    Raises:
        AccessDenied, ControlTimeout, ControlUnavailable: as for `connect`.
    """
    address = management_addresses(config).get(member)
    if address is None:
        hint = f"set management_address for it in {config.path.name}"
        raise ControlUnavailable(f"{member_name(member)} has no management address", hint)
    place = f"{member_name(member)} at {Endpoint(*address)}"
    connection = _handshake(place, address, context, min(timeout_s, CONNECT_TIMEOUT_S), server_name)
    if objection := _objection(config, member, connection):
        connection.close()
        raise AccessDenied(f"{place} {objection}", "check the addresses in the cell file")
    try:
        return _introduce(ControlClient(place, timeout_s, connection))
    except AccessDenied, ControlTimeout:
        raise
    except RequestRefused as error:
        raise ControlUnavailable(f"{place}: {error}", error.hint) from error
    except ControlUnavailable as error:
        # In TLS 1.3 the server checks the client's certificate after the client has completed the handshake.
        hint = f"the member needs this cell's {OPERATORS_AUTHORITY} among its keys: run `spare deploy`"
        raise AccessDenied(f"{place} did not accept the certificate", hint) from error


def _objection(config: Config, member: MemberId, connection: ssl.SSLSocket) -> str:
    """Return why the verified certificate of `connection` does not stand for `member`; empty if it does."""
    names = cast(tuple[tuple[str, str], ...], (connection.getpeercert() or {}).get("subjectAltName", ()))
    found = [value for kind, value in names if kind == "URI"]
    if found != [identity_uri(config.cell.name, member)]:
        return f"identifies itself as {', '.join(found)!r}"
    with contextlib.suppress(PermissionError):  # the directory of a member that runs as another user
        certificate, keys = connection.getpeercert(binary_form=True) or b"", key_directory(config)
        revoked = revoked_keys(keys)
        if (revoked and key_id(certificate) in revoked) or is_superseded(keys, member_name(member), certificate):
            return "uses a revoked key: it is a host that was replaced"
    return ""


def _handshake(
    place: str, address: Address, context: ssl.SSLContext, timeout_s: float, server_name: str | None
) -> ssl.SSLSocket:
    try:
        with socket.create_connection(address, timeout_s) as plain:
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            keep_alive(plain)
            return context.wrap_socket(plain, server_hostname=server_name)
    except TimeoutError as error:
        raise ControlTimeout(f"{place} did not respond within {timeout_s:g} s") from error
    except ssl.SSLCertVerificationError as error:
        hint = "check that the keys belong to this cell; if the certificate has expired, run `spare keys renew`"
        raise AccessDenied(f"the certificate of {place} is not trusted: {error.verify_message}", hint) from error
    except OSError as error:
        hint = "check that it runs and that no firewall blocks the port"
        raise Unreachable(f"{place} cannot be reached: {error.strerror or error}", hint) from error


def _introduce(client: ControlClient) -> ControlClient:
    """Send the note for the audit log. The response also shows that the member has accepted the connection."""
    try:
        client.call(VIA, note=_via.get())
    except ControlError:
        client.close()
        raise
    return client
