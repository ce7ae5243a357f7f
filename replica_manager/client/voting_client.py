"""An asyncio client of a cell with `mode = "pbft"` or `"rebft"`. It performs the I/O for `VotingCore`.

Only one process at a time may use a client's key, because a server keeps one link per key. If the cell waits for a
standby, this client refuses all operations; use `paired_client`.

A *link* is a TLS connection to one server. Each end sends a *proof*: a signature, bound to the connection, that shows
its key in the current membership. A server counts as connected only while its proof fits that membership.

Example:
    async with VotingClient.of(config, "proxy") as cell:
        outcome, reply = await cell.request(b"…")
"""

import asyncio
import contextlib
import itertools
import os
import random
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, Self

import msgspec

from agreement.pbft.certificates import Signatures
from agreement.pbft.epochs import Epochs
from agreement.pbft.membership import OPERATOR, Membership, client_name_of
from agreement.pbft.messages import RANDOM_BYTES, AnyHandover, Command, Follow, Handover, Reconfigure
from replica_manager.byzantine.client_messages import NAME_TAKEN, Ordered, Reads, ReadsRefused, ToClient
from replica_manager.byzantine.link_proof import (
    CLIENT_PROTOCOL,
    CLIENT_PROTOCOL_WITH_SEQUENCES,
    LENGTH,
    UNPROVEN_FRAME_BYTES_MAX,
    LinkProof,
    frame_of,
    prove,
)
from replica_manager.byzantine.signing import Ed25519Signer
from replica_manager.client.errors import ClientClosed
from replica_manager.client.voting_core import NEVER, Action, Decided, Noted, Send, VotingCore, VotingSettings
from replica_manager.config import signing_files
from replica_manager.config.byzantine_rules import client_port
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.version import TOO_OLD
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.durable_files import replace_file
from replica_manager.system.event_loop import cancel_all
from replica_manager.system.tcp import family_of, watch_server

OnDecided = Callable[[Outcome, bytes], None]
NewSocket = Callable[[int], Awaitable[socket.socket]]
"""Returns a TCP socket of an address family."""

CONNECT_S = 10.0
"""For the TLS handshake and the server's first proof together."""
BACKOFF_S, BACKOFF_S_MAX = 0.05, 1.0
UNACKNOWLEDGED_MS_MAX = 10_000
"""A host that has lost power never closes its connections."""
UNSENT_BYTES_MAX = 32 * 1024 * 1024
"""Further messages to a server that does not read are dropped. The core repeats what it still needs."""
FRAMES_PER_TURN = 16
"""A server that floods the client must not keep it from reading the others."""
_DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
_Message = LinkProof | ToClient | Ordered
_decoder: msgspec.msgpack.Decoder[_Message] = msgspec.msgpack.Decoder(_Message)


class Machine(Protocol):
    """What decides a client's outcomes: its `VotingCore`, or one side of a `PairedCore`."""

    @property
    def next_timer_ms(self) -> float:
        """See `VotingCore`."""

    def submit(self, token: int, payload: bytes, now_ms: float) -> None:
        """See `VotingCore`."""

    def receive(self, server: int, message: ToClient | Ordered, now_ms: float) -> None:
        """See `VotingCore`."""

    def on_timer(self, now_ms: float) -> None:
        """See `VotingCore`."""

    def take_output(self, now_ms: float) -> list[Action]:
        """See `VotingCore`."""


class _Misbehaviour(Exception):
    """Raised when a server sends what no correct server sends. Its link is closed for a while."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """What a client needs to talk to one cell."""

    name: str
    first: Membership
    signer: Ed25519Signer
    tls: ssl.SSLContext
    directory: Path | None = None
    trust: Sequence[Handover] = ()

    @classmethod
    def read(cls, directory: Path, name: str) -> Credentials:
        """Read the files of the client `name` from a key directory.

        Raises:
            SigningFileError: a file is missing or damaged.
        """
        first = signing_files.read_membership(directory)
        signer = Ed25519Signer(signing_files.read_secrets(directory, name))
        place = signing_files.party_directory(directory, name)
        hint = f"copy signing/{name}/ and authority.crt from where the cell's keys were created"
        if not signer.keys:
            raise signing_files.SigningFileError(f"the client {name} has no signing key in {place}", hint)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.minimum_version, tls.check_hostname = ssl.TLSVersion.TLSv1_3, False  # the link proof names the server
        tls.set_alpn_protocols([CLIENT_PROTOCOL])
        try:
            tls.load_cert_chain(signing_files.client_certificate(directory, name), password="")
            tls.load_verify_locations(directory / "authority.crt")
        except OSError as error:
            reason = "a file is damaged" if isinstance(error, ssl.SSLError) else error.strerror
            raise signing_files.SigningFileError(f"the TLS files of {name} cannot be used: {reason}", hint) from error
        return cls(name, first, signer, tls, directory, signing_files.read_trust(directory, first))

    def reread_keys(self) -> None:
        """Add the signing keys that the operator has stored since. An unreadable one is as good as none."""
        with contextlib.suppress(signing_files.SigningFileError):
            for secret in signing_files.read_secrets(self.directory, self.name) if self.directory else ():
                self.signer.add(secret)


@dataclass(slots=True)
class _Link:
    writer: asyncio.StreamWriter
    binding: bytes
    proof: LinkProof | None = None
    """The server's last proof, if it is valid."""
    epoch: int = 0
    """The server has named this epoch, or has been sent the handovers up to it."""
    proof_count: int = 0
    objection: str = ""
    """Why the core wants the link closed."""

    def send(self, frame: bytes) -> bool:
        """Return False if the frame is dropped."""
        transport = self.writer.transport
        if not transport.is_closing() and transport.get_write_buffer_size() <= UNSENT_BYTES_MAX:
            transport.write(frame)
            return True
        return False


def client_ports(config: Config) -> dict[int, Address]:
    """Return the address at which each server of the file accepts voting clients."""
    return {server.id: client_port(config, server.id) for server in config.server}


class VotingClient:
    """Keeps links to all servers of a cell, and accepts a reply when `f + 1` of them agree on it."""

    def __init__(
        self,
        credentials: Credentials,
        addresses: Mapping[int, Address],
        settings: VotingSettings | None = None,
        *,
        reply_bytes_max: int = 16 * 1024 * 1024,
        memory: Path | None = None,
        on_note: Callable[[Noted], None] = lambda note: None,
        on_ordered: Callable[[bytes, int], None] | None = None,
        new_socket: NewSocket | None = None,
    ) -> None:
        """Create a client. Start it with `async with`.

        Args:
            credentials: the client's name and keys.
            addresses: the client port of each server, by id. They need not be trustworthy.
            settings: timeouts and limits.
            reply_bytes_max: the cell's `frame_bytes_max`.
            memory: a directory for the handovers. Without one, each start begins at the key directory's epoch.
            on_note: called when a link changes state or a server misbehaves. Notes about no server have id -1.
            on_ordered: called with the payload of `submit` and its sequence number before its outcome, if `f + 1`
                servers report the same number.
            new_socket: makes the sockets, if the servers are in another network namespace.
        """
        self._on_ordered, self._new_socket = on_ordered, new_socket
        self._payloads: dict[int, bytes] = {}
        if on_ordered is not None:
            credentials.tls.set_alpn_protocols([CLIENT_PROTOCOL_WITH_SEQUENCES])
        self._credentials, self._addresses, self._on_note = credentials, dict(addresses), on_note
        self._frame_bytes_max = reply_bytes_max + UNPROVEN_FRAME_BYTES_MAX
        signatures = Signatures(credentials.signer)
        self._epochs = Epochs(credentials.first, signatures)
        self._memory = memory and memory / f"handovers-{credentials.first.cell_id.hex()[:16]}"
        self._load_handovers()
        self.core = VotingCore(
            credentials.name,
            self._epochs,
            signatures,
            settings or VotingSettings(),
            lambda: time.time_ns() // 1000,
            None if credentials.name == OPERATOR else lambda: os.urandom(RANDOM_BYTES),
        )
        self.machine: Machine = self.core
        self._links: dict[int, _Link] = {}
        self._dialers: dict[int, asyncio.Task[None]] = {}
        self._deciding: dict[int, OnDecided] = {}
        self._waiting: set[asyncio.Future[tuple[Outcome, bytes]]] = set()
        self._tokens = itertools.count()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = NEVER
        self._is_touched = self._is_closed = False

    @classmethod
    def of(
        cls,
        config: Config,
        name: str = "",
        settings: VotingSettings | None = None,
        memory: Path | None = None,
        on_note: Callable[[Noted], None] = lambda note: None,
        keys: Path | None = None,
        on_ordered: Callable[[bytes, int], None] | None = None,
    ) -> Self:
        """Return a client of the cell in `config`, by default the first of its clients, with its key directory.

        Raises:
            SigningFileError: a key file is missing or damaged.
        """
        return cls(
            Credentials.read(keys or key_directory(config), name or config.byzantine.clients[0]),
            client_ports(config),
            settings or settings_of(config),
            reply_bytes_max=config.limits.frame_bytes_max,
            memory=memory,
            on_note=on_note,
            on_ordered=on_ordered,
        )

    @property
    def membership(self) -> Membership:
        """The newest membership that is known."""
        return self._epochs.membership

    async def __aenter__(self) -> Self:
        """Start connecting. Requests can be submitted immediately; they wait until `f + 1` servers are connected."""
        self._loop = asyncio.get_running_loop()
        self.move(self._addresses)
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close all links. Waiting coroutines get `ClientClosed`; pending callbacks are never called."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        await cancel_all(self._dialers.values())
        for future in self._waiting:
            if not future.done():
                future.set_exception(ClientClosed("the client was closed; the outcome of the request is unknown"))

    def move(self, addresses: Mapping[int, Address]) -> None:
        """Dial these servers from now on. An open link stays open."""
        self._addresses = dict(addresses)
        for server in addresses:
            if server not in self._dialers or self._dialers[server].done():
                self._dialers[server] = self._loop.create_task(self._keep_dialing(server))

    def look_for_key(self) -> None:
        """If the client lacks its current key, read the key files again. Reconnect if it is there now."""
        was_member = self.core.is_member
        if not was_member:
            self._credentials.reread_keys()
        if self.core.is_member != was_member:
            for link in self._links.values():
                link.writer.transport.abort()  # a server takes only one proof per epoch on a link

    # -- requests --------------------------------------------------------------------------------------------------

    def submit(self, payload: bytes, on_decided: OnDecided) -> None:
        """Have an operation executed at most once. `on_decided` is called once, and never before this returns."""
        token = self._expect(on_decided)
        if self._on_ordered is not None:
            self._payloads[token] = payload
        self.machine.submit(token, payload, monotonic_ms())

    async def request(self, payload: bytes) -> tuple[Outcome, bytes]:
        """Have an operation executed at most once, and return its outcome and reply. Raises `ClientClosed`."""
        return await self._decision(lambda token: self.machine.submit(token, payload, monotonic_ms()))

    async def command(
        self, command: Reconfigure | Command | Follow, attachments: tuple[bytes, ...] = ()
    ) -> tuple[Outcome, bytes]:
        """Like `request`, for a command. The client must be the operator."""
        return await self._decision(lambda token: self.core.submit_command(token, command, attachments, monotonic_ms()))

    async def _decision(self, submit: Callable[[int], None]) -> tuple[Outcome, bytes]:
        if self._is_closed:
            raise ClientClosed("the client is closed; the request was not sent")
        future: asyncio.Future[tuple[Outcome, bytes]] = self._loop.create_future()
        submit(self._expect(lambda outcome, reply: None if future.done() else future.set_result((outcome, reply))))
        self._waiting.add(future)
        try:
            return await future
        finally:
            self._waiting.discard(future)

    def _expect(self, on_decided: OnDecided) -> int:
        """Register a callback, and return the token by which the core refers to its operation."""
        token = next(self._tokens)
        self._deciding[token] = on_decided
        self._touch()
        return token

    # -- executing the core's actions ------------------------------------------------------------------------------

    def _touch(self) -> None:
        """Schedule one `_pump` for all inputs of this turn of the event loop."""
        if not self._is_touched:
            self._is_touched = True
            self._loop.call_soon(self._pump)

    def _on_timer(self) -> None:
        self._timer_ms = NEVER
        self.machine.on_timer(monotonic_ms())
        self._touch()

    def _pump(self) -> None:
        self._is_touched = False
        if self._is_closed:
            return
        self.perform(self.machine.take_output(monotonic_ms()))
        # A timer that is set too early merely fires in vain, which is cheaper than moving it for every request.
        if (due_ms := self.machine.next_timer_ms) < self._timer_ms:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_ms = due_ms
            self._timer = self._loop.call_later(max(0.0, due_ms - monotonic_ms()) / 1000, self._on_timer)

    def perform(self, actions: list[Action]) -> None:
        """Execute actions of the `machine`."""
        for action in () if self._is_closed else actions:
            match action:
                case Decided():
                    token, outcome, reply, sequence = action  # several times faster than a pattern with fields
                    if self._on_ordered and (payload := self._payloads.pop(token, None)) and sequence:
                        self._on_ordered(payload, sequence)
                    self._deciding.pop(token)(outcome, reply)
                case Send(server, message) if server in self._links:
                    if not self._links[server].send(frame_of(message)) and isinstance(message, Reads):
                        # Reads are not sent again, and lost ones would pass for slow ones.
                        self.core.receive(server, ReadsRefused(message.random), monotonic_ms())
                        self._touch()
                case Noted("misbehaved", server, detail) if server in self._links:
                    self._links[server].objection = detail
                    self._links[server].writer.transport.abort()
                case Noted():
                    self._on_note(action)
                case Handover():
                    self._save_handovers()

    def _load_handovers(self) -> None:
        if not all(map(self._epochs.restore, self._credentials.trust)):
            hint = "copy the file `handovers` again from the key directory of the operator's machine"
            raise signing_files.SigningFileError("a handover in the key directory is not certified", hint)
        if self._memory is None:
            return
        try:
            handovers = msgspec.msgpack.decode(self._memory.read_bytes(), type=list[AnyHandover])
            if not all(map(self._epochs.restore, handovers[self.membership.epoch :])):
                raise ValueError("a handover is not certified")
        except FileNotFoundError, NotADirectoryError:
            pass
        except (OSError, ValueError, *_DECODE_ERRORS) as error:
            hint = "delete it; the client then begins at the epoch of its key directory"
            raise signing_files.SigningFileError(f"{self._memory.resolve()} cannot be used: {error}", hint) from error

    def _save_handovers(self) -> None:
        membership = self.membership
        servers = ", ".join(map(str, membership.weights))
        self._on_note(Noted("epoch", -1, f"{membership.epoch}, with the servers {servers}"))
        for server in membership.weights.keys() - self._addresses.keys():
            self._on_note(Noted("unreachable", server, "the configuration file lacks its address"))
        try:
            if self._memory is not None:
                self._memory.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
                replace_file(self._memory, msgspec.msgpack.encode(self._epochs.handovers))
        except OSError as error:
            self._on_note(Noted("unsaved", -1, f"{self._memory} cannot be written: {error.strerror}"))

    # -- links -----------------------------------------------------------------------------------------------------

    async def _keep_dialing(self, server: int) -> None:
        pause_s = BACKOFF_S
        while (address := self._addresses.get(server)) is not None:
            began_s = self._loop.time()
            try:
                await self._run_link(server, address)
            except _Misbehaviour as error:
                self._on_note(Noted("misbehaved", server, str(error)))
                began_s, pause_s = NEVER, BACKOFF_S_MAX
            except (OSError, EOFError) as error:
                reason = "the server closed the link" if isinstance(error, EOFError) else str(error) or "timed out"
                self._on_note(Noted("lost" if server in self.core.connected else "unreachable", server, reason))
            finally:
                self._links.pop(server, None)
                self.core.on_lost(server, monotonic_ms())
                self._touch()
            # Only a link that has lasted resets the backoff. With `began_s = NEVER`, it never has.
            pause_s = BACKOFF_S if self._loop.time() - began_s > CONNECT_S else min(2 * pause_s, BACKOFF_S_MAX)
            await asyncio.sleep(pause_s * random.uniform(0.5, 1))

    async def _run_link(self, server: int, address: Address) -> None:
        async with asyncio.timeout(CONNECT_S) as timeout:
            reader, writer = await self._connect(address)
            try:
                link = self._links[server] = self._open_link(writer)
                for count in itertools.count(1):
                    self._receive(server, link, await self._read(link, reader))
                    if count == 1:
                        timeout.reschedule(None)
                    elif count % FRAMES_PER_TURN == 0:
                        await asyncio.sleep(0)
            finally:
                writer.transport.abort()

    async def _connect(self, address: Address) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        tls, limit = self._credentials.tls, 1024 * 1024
        if self._new_socket is None:
            return await asyncio.open_connection(*address, ssl=tls, limit=limit)
        with contextlib.ExitStack() as stack:
            made = stack.enter_context(await self._new_socket(family_of(address.host)))
            made.setblocking(False)
            made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await self._loop.sock_connect(made, tuple(address))
            stack.pop_all()
        return await asyncio.open_connection(sock=made, ssl=tls, server_hostname=address.host, limit=limit)

    def _open_link(self, writer: asyncio.StreamWriter) -> _Link:
        if writer.transport.is_closing():
            raise EOFError
        connection = writer.get_extra_info("socket")
        watch_server(connection)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS_MAX)
        session = writer.get_extra_info("ssl_object")
        if session.selected_alpn_protocol() is None:
            raise ConnectionError(f"it {TOO_OLD}")
        link = _Link(writer, session.get_channel_binding())
        self._prove(link)
        return link

    def _prove(self, link: _Link) -> None:
        if not self.core.is_member:
            self._credentials.reread_keys()
        link.send(frame_of(prove(self.membership, self._credentials.signer, self._credentials.name, link.binding)))

    async def _read(self, link: _Link, reader: asyncio.StreamReader) -> _Message:
        try:
            (size,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
            if size > (limit := self._frame_bytes_max if link.proof else UNPROVEN_FRAME_BYTES_MAX):
                raise _Misbehaviour(f"a frame of {size} bytes exceeds the limit of {limit} bytes")
            return _decoder.decode(await reader.readexactly(size))
        except _DECODE_ERRORS as error:
            raise _Misbehaviour(f"a frame is malformed: {str(error)[:200]!r}") from error
        finally:
            if link.objection and not self._is_closed:
                raise _Misbehaviour(link.objection)

    def _receive(self, server: int, link: _Link, message: _Message) -> None:
        if isinstance(message, LinkProof):
            self._on_proof(server, link, message)
        elif isinstance(message, ReadsRefused) and message == NAME_TAKEN:
            raise ConnectionError(
                f"another process has connected under the same name, {self._credentials.name}; give each proxy its "
                "own name from [byzantine] clients with --client"
            )
        else:
            epoch = self.membership.epoch
            self.machine.receive(server, message, monotonic_ms())
            if self.membership.epoch > epoch:
                for other, its_link in self._links.items():
                    self._prove(its_link)
                    self._judge(other, its_link)
        self._touch()

    def _on_proof(self, server: int, link: _Link, proof: LinkProof) -> None:
        if proof.name != client_name_of(server):
            raise _Misbehaviour(f"{proof.name!r} answers at its address")
        # A proof can make the core repeat all its requests. A correct server sends one per epoch, after its handover.
        link.proof_count += 1
        if link.proof_count > self.membership.epoch + 2:
            raise _Misbehaviour("it sends more proofs than there are epochs")
        if proof.signature and not proof.is_valid(self.membership, self._credentials.signer, link.binding):
            raise _Misbehaviour("its link proof is invalid, or the server belongs to another cell")
        link.proof, link.epoch = proof if proof.signature else None, max(link.epoch, proof.epoch)
        self._judge(server, link)

    def _judge(self, server: int, link: _Link) -> None:
        """Send the server the handovers that it lacks, and count it exactly while its proof fits the membership."""
        for handover in self._epochs.handovers[link.epoch :]:
            link.send(frame_of(handover))
        link.epoch = max(link.epoch, self.membership.epoch)
        if link.proof is None or not link.proof.fits(self.membership):
            self.core.on_lost(server, monotonic_ms())
        elif server not in self.core.connected:
            self.core.on_connected(server, monotonic_ms())
            self._on_note(Noted("connected", server, ""))


def settings_of(config: Config, deadline_ms: int = 30_000, open_requests_max: int = 4096) -> VotingSettings:
    """Return the settings that suit the cell in `config`."""
    return VotingSettings(
        deadline_ms=deadline_ms,
        stall_ms=config.timeouts.stall_start_ms,
        pause_ms_max=max(2000, 2 * config.timeouts.stall_start_ms),
        open_requests_max=open_requests_max,
        has_lanes=(config.service.lanes or config.service.vcpus) > 1,
        is_selective=config.byzantine.execution == "selective",
    )
