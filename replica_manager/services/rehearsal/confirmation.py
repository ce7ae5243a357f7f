"""Confirms that a server may be replaced between any two requests, by running it as a kept one.

A kept server works only inside ordered requests, so each of its writes has a known occasion. A write at its start, from
a timer or at its stop refutes the declaration, because a replaceable server has no such occasion.
"""

import time
from collections.abc import Callable, Iterable
from typing import Final

from exec_wrapper.protocol.description import OUTSIDE_STORE, Description
from exec_wrapper.protocol.operator_requests import JOB, RESTART_JOB, OperatorRequest
from exec_wrapper.protocol.wire import SEED_BYTES
from exec_wrapper.stores.service_encoding import split_update
from replica_manager.services.errors import InstanceFailed
from replica_manager.services.rehearsal import places
from replica_manager.services.rehearsal.findings import Cause, Finding
from replica_manager.services.rehearsal.messages import request_line, split_reply
from replica_manager.services.rehearsal.outside import CannedGateway
from replica_manager.services.rehearsal.replica import Replica
from replica_manager.services.rehearsal.server_runs import DAY_OF_PAUSES_S, START, START_S, STOP, TIMERS, ServerRuns
from replica_manager.services.rehearsal.session import Session

_PAUSES_S: Final = (*DAY_OF_PAUSES_S, *(16 * 86_400, 1) * 2)
"""A month passes in two leaps, since Node.js misses its timers after one of more than 2^31 ms."""
_OCCASIONS: Final = {START: "at its start", TIMERS: "from a timer, outside any request", STOP: "when it is stopped"}
_LISTINGS_MAX: Final = 3
"""For each occasion and set of stores. Naming the rows and files of an update takes a process."""
_PLANNED_STOP: Final = OperatorRequest(JOB, RESTART_JOB).encode()


def needs_confirmation(description: Description) -> bool:
    """Return whether the server could work outside a request. nginx and PHP's workers cannot."""
    is_idle = (one.is_database or one.is_stateless or one.caches_only_files for one in description.processes)
    return not (description.keeps_server or all(is_idle))


class Confirmation:
    """One run of a replaceable server on an instance that keeps it."""

    def __init__(self, replica: Replica, gateway: CannedGateway, note_progress: Callable[[str], None]) -> None:
        self._replica, self._gateway, self._note_progress = replica, gateway, note_progress
        self._runs = ServerRuns(self._run_server, self._pass_time)
        self._timestamp_us, self._seed = 0, bytes(SEED_BYTES)
        self._listed: list[tuple[str, frozenset[str]]] = []
        self._occasion = ""
        """That of the present run. It is empty during a request."""
        self._refused: frozenset[str] = frozenset()
        self.refutations: list[Finding] = []
        """The subjects of each are a store's labels."""

    def run(self, session: Session, closing: Iterable[bytes], undone: Iterable[str]) -> None:
        """Send the requests of `session` and then `closing`, let a month pass, and stop the server.

        `undone` has the lines of the requests that the adapter has answered for the replaceable server too.

        Raises:
            InstanceFailed: the server does not work as a kept one, so its timers may be lost.
        """
        self._refused = frozenset(undone)
        session.replay(self._send)
        for payload in closing:
            self._send(payload, self._timestamp_us or time.time_ns() // 1000, self._seed)
        self._runs.run(_PAUSES_S)
        self._runs.stop()

    def _send(self, payload: bytes, timestamp_us: int, seed: bytes) -> bytes:
        if payload == _PLANNED_STOP:  # It is in a cell's recording, and would pause a kept server.
            return b""
        if not self._timestamp_us:
            self._timestamp_us = timestamp_us - START_S * 1_000_000
            self._runs.start()
        self._timestamp_us, self._seed = max(timestamp_us, self._timestamp_us), seed
        self._runs.run()  # No timer is left to fire as a part of the request.
        self._occasion = ""
        return self._serve(request_line(payload), payload)

    def _run_server(self, occasion: str, payload: bytes) -> int:
        self._occasion = occasion
        reply = self._serve(occasion, payload)
        self._gateway.answer_background_calls(0, self._order, self._pass_time)
        return split_reply(reply).status

    def _serve(self, line: str, payload: bytes) -> bytes:
        self._note_progress(line)
        reply = self._gateway.complete(self._order(lambda _: payload), 0, self._order)
        if split_reply(reply).is_failure and line not in self._refused:
            raise InstanceFailed(f"{line}: {self._replica.cause_of_failure(split_reply(reply))}")
        return reply

    def _pass_time(self, seconds: float) -> None:
        self._timestamp_us += round(seconds * 1e6)

    def _order(self, make_payload: Callable[[int], bytes]) -> bytes:
        self._timestamp_us += 1
        executed = self._replica.wrapper.execute(make_payload(self._timestamp_us), self._timestamp_us, self._seed)
        if self._occasion:
            self._examine(executed.update)
        return executed.reply

    def _examine(self, update: bytes) -> None:
        names = [OUTSIDE_STORE, *(store.name for store in self._replica.description.stores)]
        stores = frozenset(split_update(update, names)) - {OUTSIDE_STORE}
        if not stores or self._listed.count((self._occasion, stores)) >= _LISTINGS_MAX:
            return
        self._listed.append((self._occasion, stores))
        labels = [label for label in self._replica.labels_of(update) if not label.startswith(OUTSIDE_STORE)]
        by_subject = {places.subject_of(label, self._replica.description.stores): label for label in labels}
        for label in by_subject.values() or stores:
            evidence = f"{_OCCASIONS[self._occasion]}, it changes {label.removesuffix(' (metadata)')}"
            cause = Cause.NOT_REPLACEABLE
            self.refutations.append(Finding(cause, 0, "", evidence, subjects=[label], detail=cause.value))
