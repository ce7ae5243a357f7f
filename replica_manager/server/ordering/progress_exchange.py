"""Members report how far their logs have advanced and remember each other's reports, to detect a restored old log.

`agreement.progress` has the rule. A `LogReport` is the first message on every link, so a member
learns that its log is an older copy before it receives anything else from a member that knows. Further reports follow
once a second while the log grows.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from agreement.identifiers import MemberId
from agreement.progress import Seen
from replica_manager.protocol.identifiers import member_name
from replica_manager.protocol.peer_messages import LogReport
from replica_manager.server.peers.channel import PeerChannel
from replica_manager.server.peers.interface import ChannelHandler, PeerHandler, PeerTransport
from replica_manager.server.storage.clean_stop import OLDER_COPY
from replica_manager.system.durable_files import replace_file

SEEN_FILE = "peer-progress.json"
"""Kept outside the log: it must outlive a log that is set aside, and writing it must not count as progress."""
INTERVAL_S = 1.0


class ProgressExchange:
    """One member's side of the exchange. It filters messages between the channel and the member's own handler."""

    def __init__(
        self,
        directory: Path,
        own: Callable[[], LogReport],
        on_older_copy: Callable[[str], None],
        message_type: Any,
        handler: ChannelHandler[Any],
        make_transport: Callable[[PeerHandler], PeerTransport],
        *,
        is_born: bool,
    ) -> None:
        """Create the channel. Load the remembered reports from `directory`, or delete them if the cell is new.

        `own` returns this member's report. `on_older_copy` is called once with the reason if the own log is an older
        copy. No message is passed on to `handler` afterwards.
        """
        self._path = directory / SEEN_FILE
        self._own = own
        self._on_older_copy = on_older_copy
        self._seen: dict[str, Seen] = {}
        if is_born:
            self._path.unlink(missing_ok=True)
        with suppress(FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
            self._seen = msgspec.json.decode(self._path.read_bytes(), type=dict[str, Seen])
        self._saved = dict(self._seen)
        self._saving: asyncio.Future[None] | None = None
        self._sent: dict[MemberId, LogReport] = {}
        self._older: set[MemberId] = set()
        self._is_older = False
        self._timer: asyncio.TimerHandle | None = None
        self.peers: dict[MemberId, LogReport | None] = {}
        """The latest report of each connected member; None if it has not sent one."""
        self.channel: PeerChannel[Any] = PeerChannel(message_type | LogReport, self.guard(handler), make_transport)

    def guard(self, handler: ChannelHandler[Any]) -> ChannelHandler[Any]:
        """Return `handler` wrapped for the channel."""
        self._handler = handler
        return replace(handler, on_messages=self._on_messages, on_up=self._on_up, on_down=self._on_down)

    def begin(self) -> None:
        """Start reporting once a second, until `close`."""
        self._timer = asyncio.get_running_loop().call_later(INTERVAL_S, self._tick)

    async def close(self) -> None:
        """Send a final report and save the peers' reports. Call this before the links are closed."""
        if self._timer is not None:
            self._timer.cancel()
        self._send_changed()
        self.channel.flush()
        if self._saving is not None:
            await self._saving
        self._save(dict(self._seen))

    def _on_up(self, member: MemberId) -> None:
        self.peers[member] = None
        self.channel.drop_posted(member)
        self._send(member, self._own())
        self._handler.on_up(member)

    def _on_down(self, member: MemberId) -> None:
        self.peers.pop(member, None)
        self._sent.pop(member, None)
        self._older.discard(member)
        self._handler.on_down(member)

    def _on_messages(self, member: MemberId, messages: list[Any]) -> None:
        if LogReport in map(type, messages):
            for message in messages:
                if isinstance(message, LogReport):
                    self._on_report(member, message)
            messages = [message for message in messages if not isinstance(message, LogReport)]
        if messages and not self._is_older and member not in self._older:
            self._handler.on_messages(member, messages)

    def _on_report(self, member: MemberId, report: LogReport) -> None:
        self.peers[member] = report
        seen = self._seen.get(str(member))
        if report.progress.lacks(seen):
            self._older.add(member)  # ignore its messages; it stops as soon as it reads our report
        elif (newer := report.progress.after(seen)) is not None:
            self._seen[str(member)] = newer
        if not self._is_older and self._own().progress.lacks(report.seen):
            self._is_older = True
            self._on_older_copy(f"{OLDER_COPY}: {member_name(member)} has seen later writes of it")

    def _send(self, member: MemberId, own: LogReport) -> None:
        self._sent[member] = own
        self.channel.post(member, msgspec.structs.replace(own, seen=self._seen.get(str(member))))

    def _send_changed(self) -> None:
        own = self._own()
        for member in [member for member, sent in self._sent.items() if sent != own]:
            self._send(member, own)

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(INTERVAL_S, self._tick)
        self._send_changed()
        if self._seen != self._saved and (self._saving is None or self._saving.done()):
            self._saving = loop.run_in_executor(None, self._save, dict(self._seen))

    def _save(self, seen: dict[str, Seen]) -> None:
        if seen != self._saved:
            with suppress(OSError):  # retried in a second; a failing disk also fails the log, which alarms
                replace_file(self._path, msgspec.json.encode(seen))
                self._saved = seen
