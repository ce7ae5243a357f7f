"""The I/O of exports: writes the agreed snapshot to a file, part by part, in a thread.

The file is on the server (`export`), or the operator's command writes it from the parts that it is sent (`send_state`).
The core treats the file like a fresh domain, and sends it the same frames.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from exec_wrapper.protocol.wire import Ping, Pong, SetPart, SetState, StatePart, StateSet, ToWrapper
from replica_manager.core.cell.state import CellState
from replica_manager.core.manager import ManagerCore
from replica_manager.core.output import ExportFailed
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.state_digest import StateReader
from replica_manager.protocol.status import Export
from replica_manager.records.state_files.errors import StateFileError
from replica_manager.records.state_files.state_disk import StateFileWriter
from replica_manager.records.state_files.state_file import IMPORT_POINT, StateHead

TURN_S = 0.1
PROGRESS_S = 0.2
"""The interval between progress reports. A large state has hundreds of thousands of parts."""
TOKEN_BYTES = 7
PIECE_BYTES = 256 * 1024
"""A part is sent in pieces of this size, because it may be larger than a response."""


async def until_no_transfer(cell: CellState) -> None:
    """Wait until the domains are not sending their state for a checkpoint, export, repair or recovery."""
    while cell.state_point is not None and not cell.state_point.gives_way:
        await asyncio.sleep(TURN_S)


class StateSource(NamedTuple):
    """The origin of an export, for the header of its file."""

    cell: str
    part_bytes_max: int
    service: Callable[[], str]
    """Returns the service name that the local domains report; empty if they disagree."""
    wall_us: Callable[[], int]


class _Sender:
    """Takes the place of a `StateFileWriter`, and turns what it is given into items for the operator's command."""

    path = "the operator's machine"

    def __init__(self) -> None:
        self.items: Iterator[dict[str, Any]] = iter(())
        """The items of the latest step. They are sent before the next step, so a slow client holds up the export."""
        self._reader = StateReader(IMPORT_POINT)
        self.part_count, self.byte_count, self.content_digest = 0, 0, b""

    def begin(self, head: StateHead) -> None:
        self._reader, self.part_count, self.byte_count = StateReader(IMPORT_POINT), 0, 0
        self.items = iter([{"head": head}])

    def add(self, data: bytes, *, is_last: bool) -> None:
        self._reader.take(StatePart(IMPORT_POINT, self.part_count, is_last, data))
        self.part_count, self.byte_count = self.part_count + 1, self.byte_count + len(data)
        self.items = (
            {"data": data[at : at + PIECE_BYTES], "more": at + PIECE_BYTES < len(data), "is_last": is_last}
            for at in range(0, len(data) or 1, PIECE_BYTES)
        )

    def finish(self) -> None:
        self.content_digest = self._reader.content_digest

    def close(self) -> None:
        pass


_Writer = StateFileWriter | _Sender


class StateExport:
    """Runs the exports of one server, one at a time."""

    def __init__(
        self,
        core: ManagerCore,
        source: StateSource,
        touch: Callable[[], None],
        record: Callable[[str, dict[str, Any]], None],
        progress_s: float = PROGRESS_S,
    ) -> None:
        """Store the collaborators.

        `touch` schedules a flush of the core's output. `progress_s` is the interval between progress reports.
        """
        self._progress_s = progress_s
        self._core = core
        self._source = source
        self._touch = touch
        self._record = record
        self._steps: asyncio.Queue[ToWrapper | ExportFailed] = asyncio.Queue()
        self._writer: _Writer | None = None
        self._token = 0
        self._is_whole = False
        """Whether the file is complete and has its final name."""

    def take(self, steps: Sequence[ToWrapper | ExportFailed]) -> None:
        """Queue the core's frames for the file."""
        for step in steps:
            if isinstance(step, SetState | ExportFailed):
                while not self._steps.empty():
                    self._steps.get_nowait()  # drop the steps of an earlier attempt
            self._steps.put_nowait(step)

    def report(self) -> Export | None:
        """Return the progress of the current export; None if there is none."""
        writer, status = self._writer, self._core.status()
        if writer is None:
            return None
        point = status.export_point or None
        return Export(str(writer.path), point, writer.part_count, status.export_parts_agreed, writer.byte_count)

    def export(self, path: str, overwrite: bool = False) -> AsyncIterator[dict[str, Any]]:
        """Write the agreed state to the file `path`. Yield progress reports, and finally the result as `done`.

        If the caller disconnects, the export is aborted and leaves no file.

        Raises:
            RequestRefused: the export is impossible or has failed; no file was written.
        """
        if not os.path.isabs(path):
            raise RequestRefused("bad_request", "export needs the absolute path of a file on the server's machine")
        return self._run(Path(path), partial(StateFileWriter, Path(path), may_overwrite=overwrite))

    def send(self) -> AsyncIterator[dict[str, Any]]:
        """Like `export`, but yield the state: `head`, and then each part as `data`. A new `head` starts it again."""
        return self._run(_Sender.path, _Sender)

    async def _run(self, path: Path | str, open_writer: Callable[[], _Writer]) -> AsyncIterator[dict[str, Any]]:
        if self._core.member_state is not MemberState.SERVING:
            raise RequestRefused("not_ready", f"this server is {self._core.member_state.value}", "wait until it serves")
        if self._writer is not None:
            raise RequestRefused(
                "under_way", f"this server is already exporting to {self._writer.path}", "see spare status"
            )
        try:
            self._writer = open_writer()
        except (OSError, StateFileError) as error:
            raise self._failure(path, error) from error
        # A single thread, so that closing or removing the file never overlaps with a write.
        executor = ThreadPoolExecutor(1, "state-export")
        self._steps, self._is_whole = asyncio.Queue(), False
        self._order()
        try:
            async with contextlib.aclosing(self._write(self._writer, executor)) as reports:
                async for report in reports:
                    yield report
        except asyncio.CancelledError, GeneratorExit:
            if not self._is_whole:
                self._record("export_failed", {"file": str(path), "reason": "the export was aborted"})
            raise
        except (OSError, StateFileError) as error:
            raise self._failure(path, error) from error
        finally:
            self._core.abort_export(self._token)
            self._touch()
            closing = executor.submit(self._writer.close)
            self._writer = None
            executor.shutdown(wait=False)
            await asyncio.wrap_future(closing)

    def _order(self) -> None:
        self._token = int.from_bytes(os.urandom(TOKEN_BYTES)) + 1
        self._core.order_export(self._token)
        self._touch()

    async def _write(self, writer: _Writer, executor: ThreadPoolExecutor) -> AsyncGenerator[dict[str, Any]]:
        """Carry out the core's steps until the file is complete, and yield progress reports."""
        loop, told_s, point = asyncio.get_running_loop(), time.monotonic(), 0
        while True:
            step = await self._steps.get()
            match step:
                case ExportFailed(is_displaced=True):
                    await until_no_transfer(self._core.cell)
                    self._order()
                case ExportFailed(reason=reason):
                    self._record("export_failed", {"file": str(writer.path), "reason": reason})
                    hint = "see spare status and spare events, then run the export again"
                    raise RequestRefused("export_failed", f"no state was exported: {reason}", hint)
                case SetState():
                    point, state_format = step
                    await loop.run_in_executor(executor, writer.begin, self._head(point, state_format))
                case SetPart(is_last=is_last, data=data):
                    await loop.run_in_executor(executor, partial(writer.add, data, is_last=is_last))
                case Ping(token=token):
                    self._core.on_export_frame(Pong(token))
                    self._touch()
            for item in writer.items if isinstance(writer, _Sender) else ():
                yield item
            if isinstance(step, SetPart) and step.is_last:
                await loop.run_in_executor(executor, writer.finish)
                yield self._done(writer, point)
                return
            if time.monotonic() - told_s >= self._progress_s:
                told_s = time.monotonic()
                yield msgspec.to_builtins(self.report())

    def _head(self, point: int, state_format: int) -> StateHead:
        cell, part_bytes_max, service, wall_us = self._source
        time_us = self._core.status().export_time_us
        return StateHead(cell, service(), state_format, part_bytes_max, point, wall_us(), time_us)

    def _done(self, writer: _Writer, point: int) -> dict[str, Any]:
        """Report to the core and the event log that the file is complete and synced, and return the result."""
        self._is_whole = True
        self._core.on_export_frame(StateSet(point))
        self._touch()
        done = {
            "file": str(writer.path),
            "point": point,
            "parts": writer.part_count,
            "bytes": writer.byte_count,
            "digest": writer.content_digest.hex(),
        }
        self._record("state_exported", done)
        return {"done": done}

    def _failure(self, path: Path | str, error: OSError | StateFileError) -> RequestRefused:
        reason = str(error) if isinstance(error, StateFileError) else f"{path}: {error.strerror or error}"
        self._record("export_failed", {"file": str(path), "reason": reason})
        hint = (
            error.hint
            if isinstance(error, StateFileError)
            else "no partial file was left; fix the cause and run the export again"
        )
        return RequestRefused("export_failed", f"no state was exported: {reason}", hint)
