"""The management port: the control protocol over mutual TLS, for operators on other machines.

Operators and members have separate authorities, and a connection is verified against only one of them, which the client
selects with the TLS server name. The members' authority can therefore never vouch for an operator.

The port shares the event loop with the service, so every resource that a client can use is limited.
"""

import asyncio
import contextlib
import re
import socket
import ssl
import time
from collections.abc import Callable, Collection, Coroutine, Mapping
from typing import Any, NamedTuple

import msgspec

from agreement.identifiers import MemberId
from replica_manager.config.key_files import (
    MEMBER_SERVER_NAME,
    OPERATORS_AUTHORITY,
    identity_uri,
    is_superseded,
    member_name,
    revoked_keys,
)
from replica_manager.config.loader import FileWatch
from replica_manager.config.member_addresses import management_addresses, private_addresses
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_messages import (
    REQUEST_BYTES_MAX,
    RESPONSE_BYTES_MAX,
    Failure,
    Request,
    Response,
    encode,
)
from replica_manager.protocol.control_methods import Control, Handler
from replica_manager.protocol.control_roles import ADMIN, FOLLOWER, MEMBER, UNAUTHORIZED, VIEWER
from replica_manager.records.replacement import Replacement
from replica_manager.server.control.control_socket import AccessControl, Caller, ControlSocket, close_connection
from replica_manager.server.control.key_store import KeyStore
from replica_manager.server.own_name import listening_address
from replica_manager.server.peers.errors import LinkRefused, TransportError
from replica_manager.server.peers.tls import PeerTls, certificate_uri, peer_credentials, peer_identity
from replica_manager.server.storage.audit_log import AuditLog
from replica_manager.system.certificate_fields import expiry_in, key_id
from replica_manager.system.event_loop import Report, cancel_all
from replica_manager.system.tcp import keep_alive

ACCEPT_PAUSE_S = 0.01
ACCEPT_INTERVAL_S = 0.05
ACCEPT_BURST = 500
"""These limit the CPU time of handshakes: 100 a second during a burst of this size, and then 20 a second."""
HANDSHAKES_MAX = 32
"""Beyond this the oldest handshake is ended, so that idle connections cannot lock operators out."""
HANDSHAKE_TIMEOUT_S = 10.0
CONNECTIONS_MAX = 32
"""The limit per role, so that viewers cannot lock admins out. One certificate may use half of it."""
UPKEEP_S = 30.0
"""The interval for fetching revocations from the other members, and for retrying a port that is in use."""
LOOK_S = 2.0
"""The interval for reading the key directory, and for fetching while no member has answered yet."""


def start_management(
    config: Config,
    member: MemberId,
    handlers: Mapping[str, Handler],
    *,
    audit: AuditLog,
    report: Report,
    stack: contextlib.AsyncExitStack,
    disconnect_keys: Callable[[Collection[str]], None],
    stop: Callable[[str], None],
) -> ControlSocket:
    """Start the management port of `member`, if it has one. Return the control socket, which the caller must open.

    Both serve `handlers` and the methods of `KeyStore`. `stack` closes both. `disconnect_keys` closes the links that
    use a revoked key. `stop` ends the member when its own key is revoked.
    """
    paths, access = CellPaths.of(config), AccessControl(audit)

    def on_revoked(holder: str) -> None:
        report("key_revoked", {"holder": holder})
        port.end_invalid()
        # The key decides, not the holder's name: the holder's successor may be connected already.
        disconnect_keys(keys.applied)
        stop_if_replaced()

    keys: KeyStore = KeyStore(paths.keys, config.cell.name, member, on_revoked)
    control = ControlSocket(paths.member_socket(member), {**handlers, **keys.by_name()}, report, access)
    stack.push_async_callback(control.close)
    replacement = Replacement(config, member)

    def stop_if_replaced() -> None:
        if (error := replacement.find()) is not None:
            stop(str(error))

    port = ManagementPort(config, member, control, keys, access, report, stop_if_replaced)
    stack.push_async_callback(port.close)

    port.start()
    return control


class ManagementPort:
    """Authenticates TLS clients and passes their connections to the control socket's dispatcher."""

    def __init__(
        self,
        config: Config,
        member: MemberId,
        control: ControlSocket,
        keys: KeyStore,
        access: AccessControl,
        report: Report,
        on_fetched: Callable[[], None],
    ) -> None:
        self._config, self._member, self._on_fetched = config, member, on_fetched
        self._cell, self._control, self._keys = config.cell.name, control, keys
        self._access, self._report = access, report
        self._members = {member_name(peer) for peer in private_addresses(config)}
        self._address = management_addresses(config).get(member)
        self._credentials = peer_credentials(keys.directory, self._cell, member)
        self._tasks: set[asyncio.Task[None]] = set()
        self._handshakes: dict[asyncio.Task[None], None] = {}
        self._callers: dict[asyncio.Task[Any], tuple[Caller, float]] = {}
        """The authenticated connections, with the time at which their certificates expire."""
        self._listener: socket.socket | None = None
        self._problem = ""

    def start(self) -> None:
        """Start in the background. A port that cannot be opened is reported and retried, and never stops the member."""
        self._spawn(self._watch_keys())
        if self._address is not None:
            self._tls = PeerTls(self._credentials, says_hello=False)
            self._spawn(self._keep_up(listening_address(self._config, self._member, self._address)))

    async def close(self) -> None:
        """Stop listening and close all connections."""
        await cancel_all(self._tasks)
        if self._listener is not None:
            self._listener.close()

    def end_invalid(self) -> None:
        """Close the connections whose certificates have been revoked or have expired."""
        revoked = revoked_keys(self._keys.directory)
        for task, (caller, expires_s) in self._callers.items():
            if caller.key_id in revoked or expires_s < time.time():
                task.cancel()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        """Report a failure without ending the member: the port holds none of the replicated state."""
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._report("management_unavailable", {"reason": repr(error)})

    async def _keep_up(self, address: Address) -> None:
        source, has_answer = RevocationSource(self._config, self._member), False
        while True:
            # Fetch before listening, so that a member that was down does not admit an operator revoked meanwhile.
            fetched = await source.fetch(self._keys.held())
            has_answer |= fetched.answer_count > 0
            for revocation in fetched.revocations:
                with contextlib.suppress(RequestRefused):
                    await self._keys.install_revocation(revocation)
            self._on_fetched()
            self.end_invalid()
            problem = await self._maybe_listen(address)
            if not problem and not (self._keys.directory / OPERATORS_AUTHORITY).exists():
                problem = f"{OPERATORS_AUTHORITY} is missing; run spare keys init, and spare deploy or copy the file"
            if problem and problem != self._problem:
                self._report("management_unavailable", {"reason": problem})
            self._problem = problem
            await asyncio.sleep(UPKEEP_S if has_answer else LOOK_S)

    async def _watch_keys(self) -> None:
        """Apply the revocations that another process has put into the key directory, as `spare server replace` does."""
        while True:
            await asyncio.sleep(LOOK_S)
            with contextlib.suppress(OSError):  # the transport reports a key directory that cannot be read
                await self._keys.apply_files()

    async def _maybe_listen(self, address: Address) -> str:
        """Open the port unless it is open. Return the reason if that fails."""
        if self._listener is None:
            try:
                found = await asyncio.get_running_loop().getaddrinfo(*address, type=socket.SOCK_STREAM)
                self._listener = socket.create_server(found[0][4], family=found[0][0])
            except OSError as error:
                return f"{address.host}:{address.port} cannot be opened ({error.strerror}); set management_address"
            self._listener.setblocking(False)
            self._spawn(self._accept(self._listener))
        return ""

    async def _accept(self, listener: socket.socket) -> None:
        due_s = 0.0
        while True:
            with contextlib.suppress(OSError):  # such as too many open files
                connection, (host, *_) = await asyncio.get_running_loop().sock_accept(listener)
                if len(self._handshakes) >= HANDSHAKES_MAX:
                    next(iter(self._handshakes)).cancel()
                self._handshakes[self._spawn(self._serve(connection, host))] = None
            # A token bucket: each connection adds one interval, and at most `ACCEPT_BURST` intervals are saved up.
            due_s = max(due_s, time.monotonic() - ACCEPT_BURST * ACCEPT_INTERVAL_S) + ACCEPT_INTERVAL_S
            await asyncio.sleep(max(ACCEPT_PAUSE_S, due_s - time.monotonic()))

    async def _serve(self, connection: socket.socket, host: str) -> None:
        task = asyncio.current_task()
        assert task is not None
        try:
            reader, writer, is_operator = await self._handshake(connection)
        except (OSError, TransportError) as error:
            self._access.note_refusal(Caller("", "", host), "", _handshake_failure(error))
            return
        finally:
            del self._handshakes[task]
        try:
            tls = writer.get_extra_info("ssl_object")
            caller, expires_s = self._identify(tls, host, is_operator=is_operator)
            if failure := self._objection(caller, tls.getpeercert(binary_form=True) or b""):
                self._access.note_refusal(caller, "", failure.message)
                writer.write(encode(Response(0, error=failure)))
                # Closing with unread input resets the connection, and the client would not see the reason.
                with contextlib.suppress(OSError):
                    await asyncio.wait_for(reader.read(REQUEST_BYTES_MAX), FETCH_TIMEOUT_S)
                return
            self._callers[task] = caller, expires_s
            await self._control.serve(reader, writer, caller)
        finally:
            self._callers.pop(task, None)
            close_connection(writer)

    async def _handshake(self, connection: socket.socket) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, bool]:
        """Return the streams, and whether the operators' authority has verified the client."""
        try:
            keep_alive(connection)
            operators = self._tls.management_context(self._keys.directory / OPERATORS_AUTHORITY)
        except OSError, TransportError:
            connection.close()
            raise
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader(REQUEST_BYTES_MAX)
        protocol = asyncio.StreamReaderProtocol(reader)  # uvloop returns its own TLS protocol instead of this one
        transport, _ = await loop.connect_accepted_socket(
            lambda: protocol,
            connection,
            ssl=operators,
            ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
            ssl_shutdown_timeout=FETCH_TIMEOUT_S,
        )
        writer = asyncio.StreamWriter(transport, protocol, reader, loop)
        tls = writer.get_extra_info("ssl_object")
        if tls is None:
            raise ConnectionResetError("the client has disconnected")
        return reader, writer, tls.context is operators

    def _identify(self, tls: ssl.SSLObject, host: str, *, is_operator: bool) -> tuple[Caller, float]:
        """Return who the verified certificate names, without a role if it names no one, and when it expires."""
        certificate = tls.getpeercert(binary_form=True) or b""
        try:
            name = certificate_uri(tls).removeprefix(f"spare://{self._cell}/")
            key, expires_s = key_id(certificate), expiry_in(certificate).timestamp()
        except LinkRefused, ValueError:
            return Caller("", "", host), 0
        if is_operator and (found := re.fullmatch(f"operator/({VIEWER}|{ADMIN}|{FOLLOWER})/(.+)", name)):
            return Caller(found[2], found[1], host, key), expires_s
        is_member = not is_operator and name in self._members
        is_peer = name.startswith("server-") and not self._config.cell.is_byzantine
        return Caller(name, MEMBER, host, key, is_peer=is_peer) if is_member else Caller("", "", host), expires_s

    def _objection(self, caller: Caller, certificate: bytes) -> Failure | None:
        if not caller.role:
            return Failure(UNAUTHORIZED, "the certificate names no operator of this cell")
        directory = self._keys.directory
        if caller.key_id in revoked_keys(directory) or is_superseded(directory, caller.name, certificate):
            hint = "get a new one with `spare keys operator add`"
            return Failure(UNAUTHORIZED, REVOKED_TEXT.format(name=caller.name), hint)
        keys = [other.key_id for other, _ in self._callers.values() if other.role == caller.role]
        if len(keys) >= CONNECTIONS_MAX or keys.count(caller.key_id) >= CONNECTIONS_MAX // 2:
            return Failure("busy", f"too many connections with the role {caller.role}", "try again later")
        return None


def _handshake_failure(error: Exception) -> str:
    """Return the reason in a few words, such as `certificate has expired`."""
    reason = getattr(error, "verify_message", "") or getattr(error, "reason", "") or error
    return str(reason).replace("_", " ").lower() or "no TLS handshake"


# -- asking the other members for revocations, which is also how a member learns that it was replaced ----------

FETCH_TIMEOUT_S = 3.0
REVOKED_TEXT = "the certificate of {name} is revoked"
"""How the management port refuses a revoked key. Members of all releases recognize these words, so they are fixed."""


class Fetched(NamedTuple):
    """The result of asking all other members."""

    revocations: list[Any]
    """Not verified yet."""
    answer_count: int


class RevocationSource:
    """The management ports of the other members."""

    def __init__(self, config: Config, member: MemberId) -> None:
        """Load the member's keys. Raises `TransportError` if they are unusable."""
        self._cell, self._member = config.cell.name, member
        self._tls = PeerTls(peer_credentials(CellPaths.of(config).keys, self._cell, member), says_hello=False)
        self._watch, self._addresses = FileWatch(config), management_addresses(config)
        self._replacement = Replacement(config, member)
        self._liars_max = config.cell.f if config.cell.is_byzantine else 0

    async def fetch(self, known: Collection[str]) -> Fetched:
        """Return the revocations of keys that are not `known`. If the members refuse this one's key, note that.

        Raises:
            OSError: that cannot be written.
        """
        if config := await asyncio.to_thread(self._watch.read_if_changed):  # a member may have moved
            self._addresses |= management_addresses(config)
        key, others = self._replacement.own_key(), sorted(self._addresses.keys() - {self._member})
        answers = await asyncio.gather(*(self._ask(peer, self._addresses[peer], sorted(known)) for peer in others))
        revocations: list[Any] = []
        refusal, refusal_count = REVOKED_TEXT.format(name=member_name(self._member)), 0
        for answer in answers:
            match answer:
                case {"result": {"new": list(new)}}:
                    revocations += new
                case {"error": {"message": message}} if message == refusal:
                    refusal_count += 1
        if refusal_count > self._liars_max:
            await asyncio.to_thread(self._replacement.note, key)
        return Fetched(revocations, sum(answer is not None for answer in answers))

    async def _ask(self, member: MemberId, address: Address, known: list[str]) -> Any:
        """Return the response of `member`, or None. Failures are normal: it may be down, older or replaced itself."""
        with contextlib.suppress(OSError, ValueError, RecursionError, msgspec.DecodeError, LinkRefused, TransportError):
            async with asyncio.timeout(FETCH_TIMEOUT_S):
                context = self._tls.context(is_dialer=True)
                reader, writer = await asyncio.open_connection(
                    *address, ssl=context, server_hostname=MEMBER_SERVER_NAME, limit=RESPONSE_BYTES_MAX
                )
                try:
                    tls = writer.get_extra_info("ssl_object")
                    if tls is not None and peer_identity(tls) == identity_uri(self._cell, member):
                        call = Control.revocations(known=known)
                        writer.write(encode(Request(1, call.name, call.parameters)))
                        return msgspec.json.decode(await reader.readline())
                finally:
                    writer.transport.abort()
        return None
