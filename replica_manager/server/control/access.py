"""Decides whether a caller may use a control method, and records the decision in the audit log."""

import asyncio
import contextlib
import pwd
import socket
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgspec

from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_messages import Request
from replica_manager.protocol.control_roles import FORBIDDEN, LOCAL, MEMBER, is_allowed, rule_of
from replica_manager.records.audit.record import COMMAND, COMMAND_REFUSED
from replica_manager.server.storage.audit_log import AuditLog

REPEAT_S = 3600.0
"""A caller's repeated reads and refusals are recorded once per method in this time, which bounds the log's growth."""
SYNC_WAIT_S = 2.0
"""How long a command waits for its record to be synced. An operator must be able to act on a stalled disk."""
VALUE_CHARACTERS_MAX = 500


@dataclass(slots=True)
class Caller:
    """The other end of a control connection."""

    name: str
    """The operator or member in the certificate, or the Unix user. Empty if the caller is not authenticated."""
    role: str
    address: str = ""
    key_id: str = ""
    via: str = ""
    """A note that the caller supplied. It is not verified."""


def local_caller(connection: socket.socket) -> Caller:
    """Return the Unix user at the other end of a local connection."""
    _, user, _ = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    try:
        return Caller(pwd.getpwuid(user).pw_name, LOCAL)
    except KeyError:
        return Caller(f"uid {user}", LOCAL)


class AccessControl:
    """Applies `control_roles.RULES` on one member."""

    def __init__(self, audit: AuditLog, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._audit, self._clock_s = audit, clock_s
        self._repeats: dict[tuple[str, ...], tuple[float, int]] = {}
        """When a call was last recorded, and how many like it were not recorded since. The keys consist of certified
        names and existing methods, so a caller cannot make this grow."""

    async def admit(self, caller: Caller, request: Request) -> None:
        """Return once `request` may be executed and its record, if it needs one, is written.

        Raises:
            RequestRefused: the caller's role is too low, or a remote command cannot be recorded. Local commands run
                even then, so that a full disk can be repaired; they are recorded when the disk works again.
        """
        rule, method = rule_of(request.method), request.method
        if not is_allowed(caller.role, method):
            needed = "a login on the member's host" if rule.role == LOCAL else "the role admin"
            self.note_refusal(caller, method, f"it needs {needed}")
            raise RequestRefused(FORBIDDEN, f"{method} needs {needed}, but {caller.name} has the role {caller.role}")
        if rule.audit == "remote" and caller.role in (LOCAL, MEMBER):
            return
        parameters = {name: _short(request.params[name]) for name in rule.recorded if name in request.params}
        if rule.audit != "always":
            self._note_once(COMMAND, caller, method, {"parameters": parameters})
            return
        data = {**_identify(caller, method), "parameters": parameters}
        if not self._audit.note_command(COMMAND, data, may_wait=caller.role == LOCAL) and caller.role != LOCAL:
            hint = "see the event audit_failed; commands on the member's own host still work"
            raise RequestRefused("audit_failed", f"{method} was not executed: the audit log cannot be written", hint)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._audit.tend(), SYNC_WAIT_S)

    def note_refusal(self, caller: Caller, method: str, reason: str) -> None:
        """Record that `caller` was refused. `method` is empty if the connection itself was refused."""
        self._note_once(COMMAND_REFUSED, caller, method, {"reason": reason})

    def _note_once(self, kind: str, caller: Caller, method: str, data: dict[str, Any]) -> None:
        key, now_s = (kind, caller.name, caller.role, method), self._clock_s()
        last_s, omitted = self._repeats.get(key, (now_s - REPEAT_S - 1, 0))
        record = {**_identify(caller, method), **data, "omitted": omitted}
        is_written = now_s - last_s >= REPEAT_S and self._audit.note_command(kind, record)
        self._repeats[key] = (now_s, 0) if is_written else (last_s, omitted + 1)


def _identify(caller: Caller, method: str) -> dict[str, Any]:
    return {"method": method, "by": caller.name, "role": caller.role, "from": caller.address, "via": caller.via}


def _short(value: Any) -> Any:
    """Return `value` as it is if it is short, and otherwise the beginning of its JSON form."""
    text = msgspec.json.encode(value).decode()
    return value if len(text) <= VALUE_CHARACTERS_MAX else f"{text[:VALUE_CHARACTERS_MAX]}..."
