"""The control methods through which the archiver empties a server's archive."""

from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec
from msgspec.structs import astuple

from replica_manager.protocol.archiving import Position, Timeline
from replica_manager.server.control.control_socket import Handler, checked_parameters
from replica_manager.server.storage.update_archive import UpdateArchive

PIECE_BYTES = 256 * 1024


class _Read(msgspec.Struct):
    timeline: Timeline
    after: Position
    through: Position


class _Begin(msgspec.Struct):
    timeline: Timeline
    former: Timeline


class _Pushed(msgspec.Struct):
    timeline: Timeline
    through: Position
    age_s: float
    has_gap: bool


def archive_handlers(archive: UpdateArchive, is_serving: Callable[[], bool]) -> dict[str, Handler]:
    """Return the methods by name."""

    async def holdings(_parameters: dict[str, Any]) -> Any:
        return msgspec.to_builtins(await archive.holdings(is_serving=is_serving()))

    async def read(parameters: dict[str, Any]) -> AsyncIterator[bytes]:
        data = await archive.read(*astuple(checked_parameters(parameters, _Read, "archive_read")))
        for start in range(0, len(data), PIECE_BYTES):
            yield data[start : start + PIECE_BYTES]

    async def begin(parameters: dict[str, Any]) -> dict[str, Any]:
        await archive.begin(*astuple(checked_parameters(parameters, _Begin, "archive_begin")))
        return {}

    async def pushed(parameters: dict[str, Any]) -> dict[str, Any]:
        asked = checked_parameters(parameters, _Pushed, "archive_pushed")
        await archive.note_pushed(asked.timeline, asked.through, asked.age_s, has_gap=asked.has_gap)
        return {}

    return {"archive": holdings, "archive_read": read, "archive_begin": begin, "archive_pushed": pushed}
