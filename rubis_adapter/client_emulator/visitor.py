"""Decides the requests of one emulated client, which runs one session after another as a random user. No I/O.

For each step, call `next_request`, then `record_page` or `record_failure`, then `think_s`, then `advance`.
"""

import math
from random import Random
from typing import Final

from rubis_adapter.client_emulator.interactions import Interaction
from rubis_adapter.client_emulator.replies import found_nothing
from rubis_adapter.client_emulator.requests import HttpRequest, RequestBuilder
from rubis_adapter.client_emulator.transitions import SessionWalk, TransitionTable
from rubis_adapter.reply_reader import Reply

THINK_MEAN_S: Final = 7.0
THINK_MAX_S: Final = 70.0
"""RUBiS uses TPC-W's think time: exponentially distributed, and capped at ten times the mean."""


class Visitor:
    """The behaviour of client number `client`. All of its choices come from its own random source."""

    def __init__(self, table: TransitionTable, users: int, seed: int, client: int) -> None:
        self._table = table
        self._random = Random(f"{seed}:{client}")
        self._requests = RequestBuilder(self._random, users, f"{seed}:{client}")
        self._page = b""
        self._found_nothing = False
        self._has_failed = False
        self._walk = self._new_session()

    def _new_session(self) -> SessionWalk:
        self._requests.draw_user()
        return SessionWalk(self._table, self._random)

    def next_request(self) -> tuple[Interaction, HttpRequest]:
        """Return the current interaction and its request.

        If the previous page lacks something that the interaction needs, such as an item link, the user goes back until
        a request can be built. The request for `Home` can always be built.
        """
        request = self._requests.build(self._walk.current, self._page)
        while request is None:
            self._walk.go_back()
            request = self._requests.build(self._walk.current, self._page)
        return self._walk.current, request

    def record_page(self, reply: Reply) -> None:
        """Record a successful request. The next request is built from this page."""
        self._page = reply.body
        self._found_nothing = found_nothing(reply)

    def record_failure(self) -> None:
        """Record a failed request, after which the user returns to `Home`."""
        self._page = b""
        self._found_nothing = False
        self._has_failed = True

    def think_s(self) -> float:
        """Draw the think time before the next interaction, in seconds."""
        uniform = self._random.random()
        return THINK_MAX_S if uniform <= 0 else min(THINK_MAX_S, -THINK_MEAN_S * math.log(uniform))

    def advance(self) -> None:
        """Move to the next interaction.

        When a session ends, a new user starts at `Home`. After an empty result, the next interaction is still drawn and
        then undone, as in the original emulator. That draw determines how far back the user goes.
        """
        if self._has_failed:
            self._has_failed = False
            self._walk.reset()
        elif self._walk.advance() is None:
            self._walk = self._new_session()
        elif self._found_nothing:
            self._walk.go_back()
        self._found_nothing = False
