"""Draws programs, sends their requests to a server, and keeps the replies."""

import http.client
import json
import random
import time
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tests.waiting import BOOT_TIMEOUT_S

REPLACEABLE = ("File", "Rows", "Cache", "Stamps", "Helper")
"""The features of a server that may be replaced between any two requests."""
IN_BACKGROUND = ("LateSaves", "Links", "Saver")
ALL = (*REPLACEABLE, *IN_BACKGROUND, "Compaction", "Invoices", "Memory", "Buffer", "Holds")
_DELAYS_S = (0, 0.05, 0.3, 1, 2)
_MARGIN_S = 0.05


class Refused(Exception):
    """Raised when a server has not acknowledged a request."""


class Exchange(NamedTuple):
    request: list
    result: Any
    life: str
    """A name for the server's process; empty if no reply depends on that."""
    start_count: int


def ask(port: int, request: list) -> Exchange:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=BOOT_TIMEOUT_S)
    try:
        connection.request("POST", "/", json.dumps(request))
        reply = connection.getresponse()
        body = reply.read()
    except (OSError, http.client.HTTPException) as error:
        raise Refused(f"{request}: {error!r}") from error
    finally:
        connection.close()
    if reply.status != 200:
        raise Refused(f"{request}: {reply.status} {body[:200]!r}")
    result, life = json.loads(body)
    return Exchange(request, result, *life)


@dataclass
class Program:
    seed: int
    choices: tuple[str, ...]
    exchanges: list[Exchange] = field(default_factory=list)
    refusal: str = ""
    """After it, the program sends nothing, because the effect of that request is unknown."""

    def __post_init__(self) -> None:
        self._random = random.Random(self.seed)
        self.features = self._random.sample(self.choices, self._random.randint(1, min(4, len(self.choices))))
        self._quiet_at_s = 0.0

    def _send(self, port: int, *request: Any) -> None:
        try:
            if not self.refusal:
                self.exchanges.append(ask(port, [f"p{self.seed}", *request]))
        except Refused as error:
            self.refusal = str(error)

    def begin(self, port: int) -> None:
        self._send(port, "install", *self.features)

    def step(self, port: int) -> None:
        feature, delay_s = self._random.choice(self.features), self._random.choice(_DELAYS_S)
        if self._random.random() < 0.3:
            self._read(port, feature)
            return
        self._send(port, "write", feature, self._random.choice("abc") + str(len(self.exchanges)), delay_s)
        if feature in IN_BACKGROUND:
            self._quiet_at_s = max(self._quiet_at_s, time.monotonic() + delay_s + _MARGIN_S)

    def _read(self, port: int, feature: str) -> None:
        """Work in the background is looked at only when it is due, so that one result is right."""
        if feature in IN_BACKGROUND:
            time.sleep(max(self._quiet_at_s - time.monotonic(), 0))
        self._send(port, "read", feature)

    def end(self, port: int) -> None:
        for feature in self.features:
            self._read(port, feature)
        self._send(port, "remove")
