"""Loads a state file into the first domains of a new cell, before they are reported as linked.

Each domain receives the parts as in a repair, syncs them, and then sends a snapshot back. That snapshot, which shows
what the service really holds, is compared with the file. A mismatch is therefore detected before any client has
received a reply.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from typing import Any

from exec_wrapper.protocol.wire import (
    FromWrapper,
    NextPart,
    Pong,
    StatePart,
    StateSet,
    Sync,
    Synced,
    TakeState,
    WrapperHello,
)
from replica_manager.core.execution.errors import LinkError
from replica_manager.core.transfer.filling import STATE_CREDIT, Filling
from replica_manager.hypervisor.interface import DomainSpec
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.state_digest import StateOrderError, StateReader
from replica_manager.protocol.status import Import
from replica_manager.records.state_files.errors import StateFileDamaged, StateNotTaken
from replica_manager.records.state_files.fitting import require_service
from replica_manager.records.state_files.state_file import IMPORT_POINT, StateFile
from replica_manager.server.domains.conversation import Conversation
from replica_manager.server.domains.local_domains import ConnectLink, DomainLink


class StateImport:
    """Wraps a `ConnectLink`, and loads the state into each first domain that it connects."""

    def __init__(
        self,
        state: StateFile,
        name: str,
        first: Collection[DomainId],
        connect: ConnectLink,
        timeout_s: float,
        record: Callable[[str, dict[str, Any]], None],
    ) -> None:
        """Prepare to load `state` into the domains `first`.

        `state` is a verified file, which stays open. Any other domain is only connected. `timeout_s` applies to each
        answer of a domain.
        """
        self._state = state
        self._name = name
        self._first = first
        self._loaded: set[DomainId] = set()
        self._connect = connect
        self._timeout_s = timeout_s
        self._record = record
        self._domain: DomainId | None = None
        self._filling: Filling | None = None

    @property
    def identity(self) -> tuple[int, bytes]:
        """The format and the digest of the state."""
        return self._state.head.state_format, self._state.content_digest

    def report(self) -> Import | None:
        """Return the progress of the domain that is being loaded; None if there is none."""
        if self._domain is None:
            return None
        parts = 0 if self._filling is None else self._filling.progress[0]
        return Import(self._domain, parts, self._state.part_count)

    async def connect(
        self, spec: DomainSpec, on_frames: Callable[[Sequence[FromWrapper]], None], on_closed: Callable[[str], None]
    ) -> tuple[DomainLink, WrapperHello]:
        """Connect to a domain, and return once it holds the state.

        Raises:
            LinkError: the wrapped `ConnectLink` failed.
            StateUnfit: the file is from another service.
            StateNotTaken: the domain did not accept the state, or returned a different one.
            StateFileDamaged: the file changed during the import.
        """
        if spec.domain_id not in self._first or (spec.reuse_disk and spec.domain_id in self._loaded):
            return await self._connect(spec, on_frames, on_closed)
        session = _conversation(spec.domain_id, self._timeout_s)
        link, hello = await self._connect(spec, session.on_frames, session.on_closed)
        self._domain = spec.domain_id
        try:
            await self._import(session, link, hello)
            session.hand_over(on_frames, on_closed)
            self._loaded.add(spec.domain_id)
            data = {"domain": spec.domain_id, "file": self._name, "parts": self._state.part_count}
            self._record("state_imported", {**data, "digest": self._state.content_digest.hex()})
        except BaseException:
            link.close()
            raise
        finally:
            self._domain = self._filling = None
        return link, hello

    async def _import(self, session: Conversation, link: DomainLink, hello: WrapperHello) -> None:
        head = self._state.head
        require_service(self._state, self._name, hello.service)
        if hello.cursor != IMPORT_POINT or hello.state_format < head.state_format:
            raise session.failure(
                f"it reports cursor {hello.cursor} and state format {hello.state_format}, but it must be empty "
                "and support the file's format"
            )
        await self._fill(session, link)
        link.send(Sync())
        if await session.next() != Synced(IMPORT_POINT):
            raise session.failure("it did not confirm that the state is durable")
        await self._compare(session, link)

    async def _fill(self, session: Conversation, link: DomainLink) -> None:
        state, domain = self._state, self._domain
        assert domain is not None
        digests = state.part_digests
        self._filling = filling = Filling(domain, IMPORT_POINT, state.head.state_format, digests, lambda _: (domain,))
        filling.is_whole = True
        while not filling.is_set:
            for index, _ in filling.wanted():
                if not filling.take(index, await asyncio.to_thread(state.part, index)):
                    what = f"part {index + 1} of {state.part_count} was changed while it was imported"
                    raise StateFileDamaged(self._name, what, index + 1)
            for frame in filling.frames():
                link.send(frame)
            answer = await session.next()
            is_pong = isinstance(answer, Pong) and filling.on_pong(answer.token)
            if not is_pong and not (isinstance(answer, StateSet) and filling.on_set(answer.point)):
                raise session.failure(f"it sent an unexpected {type(answer).__name__}")

    async def _compare(self, session: Conversation, link: DomainLink) -> None:
        async for reader in _snapshot(session, link, self._state.head.state_format):
            if reader.part_digests != self._state.part_digests[: (count := len(reader.part_digests))]:
                raise session.failure(f"part {count} of the state that it returned differs from the file")


def expecting_import(connect: ConnectLink, state_format: int, digest: bytes, timeout_s: float) -> ConnectLink:
    """Wrap `connect` for a restart of a cell that began with an import.

    Until its first sync after the import, a disk has the same cursor as an empty one. Its snapshot tells them apart.
    """

    async def checked(
        spec: DomainSpec, on_frames: Callable[[Sequence[FromWrapper]], None], on_closed: Callable[[str], None]
    ) -> tuple[DomainLink, WrapperHello]:
        if not spec.reuse_disk:
            return await connect(spec, on_frames, on_closed)
        session = _conversation(spec.domain_id, timeout_s)
        link, hello = await connect(spec, session.on_frames, session.on_closed)
        try:
            if hello.cursor == IMPORT_POINT:
                async for reader in _snapshot(session, link, state_format):
                    if reader.is_complete and reader.content_digest != digest:
                        raise LinkError("its disk has lost the state that the cell has imported")
            session.hand_over(on_frames, on_closed)
        except BaseException as error:
            link.close()
            if isinstance(error, StateNotTaken):  # One bad domain must not end the server.
                raise LinkError(str(error)) from error
            raise
        return link, hello

    return checked


async def _snapshot(session: Conversation, link: DomainLink, state_format: int) -> AsyncIterator[StateReader]:
    """Ask the domain for its state, and yield the reader after each part."""
    reader = StateReader(IMPORT_POINT)
    link.send(TakeState(IMPORT_POINT - 1, IMPORT_POINT, state_format))
    link.send(NextPart(STATE_CREDIT))
    while not reader.is_complete:
        part = await session.next()
        if not isinstance(part, StatePart):
            raise session.failure(f"it sent an unexpected {type(part).__name__}")
        try:
            reader.take(part)
        except StateOrderError as error:
            raise session.failure(str(error)) from error
        yield reader
        if not part.is_last:
            link.send(NextPart(1))


def _conversation(domain: DomainId, timeout_s: float) -> Conversation:
    return Conversation(timeout_s, lambda why: StateNotTaken(f"domain {domain} did not load the state: {why}"))
