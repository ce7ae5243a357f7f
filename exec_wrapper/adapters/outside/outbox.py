"""The outbox: mail and deferred calls that wait for the gateway (rule G1 in docs/internals/rules/outside.md). No I/O.

An item has two records. `item.ID` is its content, which never changes. `QUEUE.DUE.QUEUED.ID` is its `_Entry`. This key
contains the queue and two times, so that a poll can choose among thousands of items without reading them.
"""

import json
from collections.abc import Sequence
from email.parser import BytesHeaderParser
from email.policy import default as default_policy
from itertools import islice
from typing import NamedTuple

from exec_wrapper.adapters.outside.records import Records
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.wire import OutboxReport

RETRY_US_MIN, RETRY_US_MAX = 2_000_000, 600_000_000
GIVE_UP_US = 4 * 86_400_000_000
"""How long after its first attempt an item that keeps failing is given up. Source: RFC 5321, section 4.5.4.1."""
POLLED_MAX = 64
"""The items of each queue in the reply to one poll."""
SHOWN_MAX = 1000
"""The items that an operator sees in one list."""
_FAILED = "failed"
_WAITING_QUEUES = (m.MAIL + ".", m.DEFERRED + ".")
_QUEUES = (*_WAITING_QUEUES, _FAILED + ".")
_TOTALS = "outbox"


class _Key(NamedTuple):
    queue: str
    due_us: int
    """When the lease or the pause between two attempts ends."""
    queued_us: int
    id: str

    def __str__(self) -> str:
        return "{}.{:016d}.{:d}.{}".format(*self)


def _parse_key(key: str) -> _Key:
    queue, due_us, queued_us, identity = key.split(".")
    return _Key(queue, int(due_us), int(queued_us), identity)


class _Entry(NamedTuple):
    kind: str
    size: int
    attempts: int = 0
    nonce: str = ""
    """That of the claim with the latest lease. It is cleared when that claim reports a failure."""
    first_attempt_us: int = 0
    error: str = ""
    recipients: Sequence[str] = ()
    """Those who still lack the mail, if others have received it."""


class _Totals(NamedTuple):
    items: int = 0
    used_bytes: int = 0
    error: str = ""
    error_id: str = ""


class Outbox:
    """The outbox at the agreed time of one request."""

    def __init__(self, records: Records, now_us: int) -> None:
        self._records = records
        self._now_us = now_us

    def has_room(self, sizes: Sequence[int]) -> bool:
        """Return whether items of these sizes can be added."""
        totals = self._totals()
        return totals.items + len(sizes) <= m.OUTBOX_ITEMS_MAX and totals.used_bytes + sum(sizes) <= m.OUTBOX_BYTES_MAX

    def add(self, identity: str, kind: str, packed_item: bytes) -> None:
        """Add an item, which is due at once."""
        self._records["item." + identity] = packed_item
        self._records[str(_Key(kind, self._now_us, self._now_us, identity))] = m.pack(_Entry(kind, len(packed_item)))
        totals = self._totals()
        totals = totals._replace(items=totals.items + 1, used_bytes=totals.used_bytes + len(packed_item))
        self._records[_TOTALS] = m.pack(totals)

    # ── the gateway's messages ──

    def due(self, kind: str) -> list[tuple[str, int]]:
        """Return the id and the step of the items that have been due for longest."""
        due = filter(self._is_due, map(_parse_key, self._records.select(kind + ".")))
        return [(key.id, self._entry(key).attempts) for key in islice(due, POLLED_MAX)]

    def claim(self, message: m.Message) -> m.Status:
        """Lease an item. A repetition of the claim returns the item again, but does not extend the lease."""
        key = self._find(message.id)
        if key is None:
            return m.Status(m.GONE)
        entry = self._entry(key)
        if entry.nonce != message.nonce:
            if key.queue == _FAILED or entry.attempts != message.step or not self._is_due(key):
                return m.Status(m.TAKEN)
            first_us = entry.first_attempt_us or self._now_us
            entry = entry._replace(attempts=entry.attempts + 1, nonce=message.nonce, first_attempt_us=first_us)
            self._move(key, key.queue, self._now_us + m.LEASE_MS * 1000, entry)
        elif self._is_due(key):
            return m.Status(m.TAKEN)
        item = self._records["item." + key.id]
        if entry.recipients:
            item = m.pack(m.unpack(m.Mail, item)._replace(recipients=entry.recipients))
        return m.Status(m.CLAIMED, key.id, message.step, m.pack(m.Claimed(entry.kind, item)))

    def renew(self, message: m.Message) -> m.Status:
        """Begin the lease again, unless its attempt has failed or another claim has won since."""
        key = self._find(message.id)
        if key is None:
            return m.Status(m.GONE)
        entry = self._entry(key)
        if entry.nonce != message.nonce:
            return m.Status(m.TAKEN)
        self._move(key, key.queue, self._now_us + m.LEASE_MS * 1000, entry)
        return m.Status(m.RENEWED)

    def done(self, message: m.Message) -> m.Status:
        """Delete an item that was delivered, even if the lease has ended."""
        key = self._find(message.id)
        if key is not None:
            self._remove(key)
        return m.Status(m.GONE)

    def failed(self, message: m.Message) -> m.Status:
        """End the lease. The pause is as long as all earlier attempts took together, so it doubles each time."""
        key = self._find(message.id)
        if key is None:
            return m.Status(m.GONE)
        entry = self._entry(key)
        if entry.nonce == message.nonce:
            error = message.failure[: m.TEXT_CHARACTERS_MAX]
            tried_us = self._now_us - entry.first_attempt_us
            entry = entry._replace(nonce="", error=error, recipients=message.recipients or entry.recipients)
            queue = _FAILED if message.is_permanent or tried_us >= GIVE_UP_US else key.queue
            self._move(key, queue, self._now_us + min(max(tried_us, RETRY_US_MIN), RETRY_US_MAX), entry)
            self._records[_TOTALS] = m.pack(self._totals()._replace(error=error, error_id=key.id))
        return m.Status(m.TAKEN)

    # ── the operator's requests ──

    def report(self) -> OutboxReport:
        """Return what the records say about the outbox."""
        totals = self._totals()
        queued_us = [int(key.split(".")[2]) for key in self._records.select(*_WAITING_QUEUES)]
        oldest_us = min(queued_us, default=0)
        sizes = (len(queued_us), totals.items - len(queued_us), totals.used_bytes, m.OUTBOX_BYTES_MAX)
        return OutboxReport(*sizes, oldest_us, error=totals.error, items_max=m.OUTBOX_ITEMS_MAX)

    def operate(self, action: str, ids: Sequence[str]) -> http.HttpReply:
        """List, retry or delete the items with these ids. `all` selects every item, and `failed` every failed one.

        A list without ids has all items, the failed ones first. The reply is a JSON object; `unknown` has the ids that
        name no item.
        """
        keys = [_parse_key(key) for key in self._records.select(*_QUEUES)]
        wanted = set(ids or (["all"] if action == "list" else []))
        result: dict[str, object] = {"unknown": sorted(wanted - {"all", _FAILED} - {key.id for key in keys})}
        keys = [key for key in keys if wanted & {"all", key.id} or (key.queue == _FAILED and _FAILED in wanted)]
        keys.sort(key=lambda key: (key.queue != _FAILED, key.queued_us))
        if action == "list":
            result.update(self.report()._asdict(), items=[self._show(key) for key in keys[:SHOWN_MAX]])
            del result["gateway_us"], result["lacks_relay"]
        elif action == "retry":
            result["changed"] = [key.id for key in keys if self._retry(key)]
        elif action == "delete":
            result["changed"] = [key.id for key in keys]
            for key in keys:
                self._remove(key)
        else:
            return http.MALFORMED
        return http.HttpReply(200, b"OK", [b"Content-Type: application/json"], [json.dumps(result).encode()])

    def _retry(self, key: _Key) -> bool:
        entry = self._entry(key)
        if self._is_leased(key, entry):
            return False
        self._move(key, entry.kind, self._now_us, entry._replace(first_attempt_us=0, nonce=""))
        return True

    def _show(self, key: _Key) -> dict[str, object]:
        entry = self._entry(key)
        item = self._records["item." + key.id]
        state = _FAILED if key.queue == _FAILED else "sending" if self._is_leased(key, entry) else "waiting"
        shown: dict[str, object] = {"id": key.id, "state": state, "created_us": key.queued_us}
        shown.update(attempts=entry.attempts, error=entry.error, size=entry.size)
        if entry.kind == m.DEFERRED:
            method, _, url = m.unpack(m.Call, item).describe().partition(" ")
            return {**shown, "kind": "call", "method": method, "url": url}
        mail = m.unpack(m.Mail, item)
        recipients = entry.recipients or mail.recipients
        shown.update(kind="mail", sender=mail.sender[:254], subject=_subject(mail), recipient_count=len(recipients))
        return {**shown, "recipients": [recipient[:254] for recipient in recipients[:3]]}

    # ── records ──

    def _is_due(self, key: _Key) -> bool:
        """Whether the lease or pause has ended, or is longer than any can be because an operator set the time back."""
        return not self._now_us < key.due_us <= self._now_us + RETRY_US_MAX

    def _is_leased(self, key: _Key, entry: _Entry) -> bool:
        return bool(entry.nonce) and not self._is_due(key)

    def _find(self, identity: str) -> _Key | None:
        key = self._records.find(identity, *_QUEUES)
        return _parse_key(key) if key else None

    def _entry(self, key: _Key) -> _Entry:
        return m.unpack(_Entry, self._records[str(key)])

    def _totals(self) -> _Totals:
        packed = self._records.get(_TOTALS)
        return m.unpack(_Totals, packed) if packed else _Totals()

    def _move(self, key: _Key, queue: str, due_us: int, entry: _Entry) -> None:
        self._records.delete(str(key))
        self._records[str(key._replace(queue=queue, due_us=due_us))] = m.pack(entry)

    def _remove(self, key: _Key) -> None:
        totals = self._totals()
        error = () if totals.error_id == key.id else (totals.error, totals.error_id)
        self._records[_TOTALS] = m.pack(_Totals(totals.items - 1, totals.used_bytes - self._entry(key).size, *error))
        self._records.delete(str(key))
        self._records.delete("item." + key.id)
        if totals.items == 1:
            self._records.delete(_TOTALS)


def _subject(mail: m.Mail) -> str:
    raw = BytesHeaderParser().parsebytes(mail.data[: 16 * 1024]).raw_items()
    subject = next((value for name, value in raw if name.lower() == "subject"), "")[:1000]
    try:
        return str(default_policy.header_fetch_parse("subject", subject))[:100]
    except (ValueError, LookupError):  # A user may have written the subject, in an encoding that is not valid.
        return subject[:100]
