"""The invariants. They are judged from the shop's rows, the replies, and what the remote sides have seen."""

from collections import Counter
from typing import NamedTuple

from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.wire import DAEMON_LOST
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.gateway.core import Send
from tests.simulation.outside import shop
from tests.simulation.outside.cell import Entry
from tests.simulation.outside.shop import require

HOLD_US = 70_000_000
"""The documented time for which a dead gateway can stop writes."""
_NOT_EXECUTED = (Outcome.UNAVAILABLE, Outcome.VOID, Outcome.SKIPPED)


class Told(NamedTuple):
    """The outcome of a client's request."""

    action: str
    outcome: Outcome
    reply: bytes
    is_from_gateway: bool
    is_read: bool

    @property
    def is_success(self) -> bool:
        return self.reply.startswith(b"HTTP/1.1 200 ")

    @property
    def is_not_executed(self) -> bool:
        return self.outcome in _NOT_EXECUTED or b"Nothing was changed" in self.reply


class Checker:
    def __init__(self, events: set[str]) -> None:
        self.told: dict[str, Told] = {}
        self.deliveries: Counter[tuple[str, str]] = Counter()
        """How often each recipient has accepted each mail or webhook."""
        self.accepted: set[str] = set()
        """The payments that were answered with success."""
        self._events = events
        self._payments: dict[str, str] = {}
        """The row that each payment was for, by its name."""
        self._keys: dict[str, bytes] = {}
        self._items: dict[bytes, str] = {}
        self._alarms = 0
        self._steps: dict[tuple[str, int, str], int] = {}
        """When each call of each request was parked, and when it was first claimed."""
        self._signed_us = 0
        self._has_stopped = False
        """A hold has ended after the last message of any gateway."""

    def on_signed(self, wall_us: int) -> None:
        self._signed_us, self._has_stopped = wall_us, False

    def on_stable(self, before: shop.State, entry: Entry) -> None:
        after, now_us = entry.result.state, entry.context.timestamp_us
        status = m.read_status(entry.result.reply)
        state = status.state if status else "answered"
        self._events.add("lost daemon" if entry.result.reply == DAEMON_LOST else "reply: " + state)
        if entry.payload.startswith(b"GET /r/"):
            require(entry.result.reply.startswith(b"HTTP/1.1 200 "), "a read was not answered")
        if status and state in (m.PARKED, m.CLAIMED):
            self._steps.setdefault((status.id, status.step, state), now_us)
        holder, next_holder = before.records.get("hold", b"").decode(), after.records.get("hold", b"").decode()
        if holder and next_holder:
            require(holder == next_holder and before.rows == after.rows, "a write has passed a hold")
            latest_us = max(at_us for (identity, _, _), at_us in self._steps.items() if identity == holder)
            require(state != m.BUSY or now_us <= latest_us + HOLD_US, "a hold has outlasted its deadline")
        elif next_holder:
            require(not self._has_stopped, "a dead gateway stops writes a second time")
        elif holder and state == m.BUSY and now_us > self._signed_us + m.VALID_US:
            self._has_stopped = True
            self._events.add("hold ended without a gateway")
        if entry.result.alarm:
            self._alarms += 1
            self._events.add("effect abandoned")

    def on_sent(self, send: Send, stable: shop.State) -> None:
        """Something leaves a gateway."""
        content = send.item.data if isinstance(send.item, m.Mail) else send.item.body
        require(self._keys.setdefault(send.key, content) == content, "two different items have the same key")
        if send.kind == m.EFFECT:
            name, row, *_ = content.decode().split(",")
            require(name not in self._payments, f"the payment {name} was made twice")
            self._payments[name] = row
            if "hold" not in stable.records:
                require(stable.rows.get(row) == name.split()[0], f"the late payment {name} has no order")
                self._events.add("effect sent after its request was abandoned")
        elif send.kind != m.LOOKUP:
            row = ("mail " if send.kind == m.MAIL else "hook ") + content.decode()
            require(row in stable.rows, f"the {row} has left before its request was stable")
            require(self._items.setdefault(content, send.key) == send.key, f"the {row} was repeated with another key")

    def at_end(self, stable: shop.State, is_faultless: bool) -> None:
        rows = stable.rows
        row_counts = Counter(tag for key, tag in rows.items() if key.startswith("row "))
        traces = {tag for key, tag in rows.items() if key != "last id"} | {name.split()[0] for name in self._payments}
        for name, row in self._payments.items():
            require(rows.get(row) == name.split()[0], f"the payment {name} has no order")
        for key, value in rows.items():
            kind, _, name = key.partition(" ")
            if kind == "paid":
                require(value in self.accepted and value.startswith(name + ","), f"{name} has a false answer")
            elif kind in ("mail", "hook"):
                for recipient in ("a@user.test", "b@user.test") if kind == "mail" else ("",):
                    count = self.deliveries[name, recipient]
                    require(count == 1 if is_faultless else count, f"the {key} was delivered {count} times")
                    self._events.update(["repeated delivery"] * (count > 1))
            elif kind == "row" and name == value:
                require(not is_faultless or f"paid {name} 0" in rows, f"the task {name} was not completed")
                self._events.add("task")
            elif kind == "queued":
                require(row_counts[name] + (f"dead {name}" in rows) == 1, f"the job {name} was not run exactly once")
                self._events.add("dead job" if f"dead {name}" in rows else "job")
        require(max(row_counts.values(), default=0) <= 1, "a request was executed twice")
        for tag, told in self.told.items():
            require(
                not (told.is_not_executed and tag in traces),
                f"{tag} was executed, but its client was told that it was not",
            )
            if told.is_success:
                require(told.reply.endswith(b"\r\n" + tag.encode()), f"{tag} got the reply to another request")
            is_executed = told.outcome == Outcome.REPLY_LOST or (told.outcome == Outcome.DISPUTED and not told.is_read)
            if told.is_success or (is_executed and told.is_from_gateway):
                require(
                    tag in traces or "w" not in told.action,
                    f"{tag} was not executed, but its client was told that it was",
                )
        interrupted = sum(b"X-Spare-Error: interrupted" in told.reply for told in self.told.values())
        require(interrupted <= self._alarms, "a request was interrupted without an alarm")
