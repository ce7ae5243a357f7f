"""The gateway's core and its sender, each on its own, and the mail that they handle."""

from itertools import count
from pathlib import Path
from typing import Any

from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import outside_messages as m
from images.services.gateway import GatewaySettings
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.gateway.core import Failure, GatewayCore, Order, Send
from replica_manager.proxy.gateway.guards import outgoing_mail
from replica_manager.proxy.gateway.metrics import GatewayMetrics
from replica_manager.proxy.gateway.sender import Result, Sender

BUSY, PARKED = m.Status(m.BUSY), m.Status(m.PARKED, "id")
CALL = m.Call("POST", "https://pay.test/v1?key=secret")
CLAIMED = m.Status(m.CLAIMED, "id", 0, m.pack(m.Claimed(m.EFFECT, m.pack(CALL), 10_000, True)))
KEY = "api-key-0123456789"


class Gateway:
    """A core whose first poll stays open until a test answers it."""

    def __init__(self, has_relay: bool = True, may_park: bool = True, calls_any_host: bool = False) -> None:
        numbers = count()
        self.now_ms = 0
        self.core = GatewayCore(m.pack, lambda: f"n{next(numbers)}", has_relay, may_park, 0, calls_any_host)
        (self.poll,) = self.take()

    def take(self) -> list[Any]:
        return self.core.take_output()

    def submit(self, payload: bytes) -> list[Any]:
        self.core.submit(payload, payload, self.now_ms)
        return self.take()

    def decide(self, order: Order, result: m.Status | Outcome | bytes) -> list[Any]:
        if isinstance(result, m.Status):
            result = http.canonical_reply(result.reply(), b"POST", 0, 2**30)
        outcome, reply = (result, b"") if isinstance(result, Outcome) else (Outcome.ANSWERED, result)
        self.core.on_decided(order.ticket, outcome, reply, self.now_ms)
        return self.take()

    def sent(self, send: Send, result: m.Answer | Failure) -> list[Any]:
        self.core.on_sent(send.ticket, result, self.now_ms)
        return self.take()

    def wait(self) -> list[Any]:
        assert self.core.next_timer_ms is not None
        self.now_ms = max(self.now_ms, self.core.next_timer_ms)
        self.core.on_timer(self.now_ms)
        return self.take()

    def claim(self) -> Order:
        (claim,) = self.decide(*self.submit(b"POST /pay"), PARKED)  # type: ignore[call-arg]
        assert isinstance(claim, Order)
        return claim

    def listed(self, listing: m.Listing) -> Any:
        return self.decide(self.poll, m.Status(m.LISTED, body=m.pack(listing)))[1:]


def message(data: bytes, sender: str = "shop@site.test") -> bytes:
    return outgoing_mail(m.Mail(sender, ["a@b.test"], data), ["@Site.test", "one@other.test"], "key", 0).data


class Outlet:
    """A sender for one rule or relay."""

    def __init__(self, ca_file: Path | None, *, is_durable: bool = True, password: str = "", **settings: Any) -> None:
        self.settings = GatewaySettings(
            name="site",
            signing_key=bytes(32),
            secrets={"key": KEY, "password": password},
            authorities={"ca": ca_file.read_text()} if ca_file else {},
            **settings,
        )
        self.metrics = GatewayMetrics()
        self._sender = Sender(self.settings, self.metrics, is_durable=is_durable)

    def send(self, item: m.Item, kind: str = "") -> Result:
        kind = kind or (m.MAIL if isinstance(item, m.Mail) else self.settings.outside[0].kind)
        with self._sender.running():
            return self._sender.send(Send(1, kind, "key-1", item)).result(100)

    def call(self, method: str = "POST") -> Result:
        return self.send(m.Call(method, self.settings.outside[0].url + "/a?b", [("X-Name", "\xe4")], b"body"))

    def count(self, result: str) -> float:
        samples = (sample for metric in self.metrics.sends.collect() for sample in metric.samples)
        return sum(one.value for one in samples if one.name.endswith("_total") and one.labels["result"] == result)


def failure(result: Result, words: str) -> tuple[bool, bool]:
    """Return whether the item may have been sent, and whether its failure is permanent."""
    assert isinstance(result, Failure)
    assert words in result.reason
    return result.may_be_sent, result.is_permanent
