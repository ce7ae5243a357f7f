"""What a session keeps from one transaction to the next, in the form that requests carry. No I/O."""

import json
from collections.abc import Sequence
from typing import Any

from exec_wrapper.protocol.sql.extras import with_inputs
from exec_wrapper.protocol.sql.requests import (
    DEFAULTS,
    OPTIONS,
    REVISION,
    SESSION_BYTES_MAX,
    Options,
    Reservation,
    Timeouts,
)
from exec_wrapper.protocol.sql.tables import TableView
from replica_manager.proxy.postgresql.waiting import AdvisoryLocks


class SessionState:
    """What the cell has reported about a session. Nothing else changes it (docs/internals/rules/postgresql.md, T1)."""

    def __init__(
        self, locks: AdvisoryLocks, process_id: int, parameters: dict[str, str], role: int, revision: int
    ) -> None:
        """`parameters` are those of the startup message. `role` is 0 in a session that the proxy runs for itself."""
        assert OPTIONS not in parameters, "T6: no client chooses the role of its session"
        self._locks, self._process_id, self.role = locks, process_id, role
        self.checks_writes = revision > 1
        """Whether a replay compares the rows that each step writes, and its notifications."""
        self.reports_tables = revision > 1
        """Whether a read reports its tables, so that the proxy can hold their locks (C11)."""
        self._parameters = dict(sorted(parameters.items()))
        self._setup: list[object] = []
        self._sequences: dict[str, object] = {}
        self._context = (-1, b"")
        """The version of the advisory locks, and the encoded context for it. -1 marks it as outdated."""
        self.inputs: dict[bytes, bytes] = {}
        """What the running step has asked for (T13)."""
        self.tables = TableView()
        """The table locks that the running step must respect."""
        self.temporary_schema = 0
        self.timeouts = Timeouts()
        self.encoded = self.encode()

    def encode(self, reservations: Sequence[Reservation] = (), *, reserves: bool = False) -> bytes:
        """Return `Request.session`."""
        options = {OPTIONS: json.dumps(Options(self.role, reservations, reserves))} if self.role else {}
        return json.dumps([self._parameters | options, self._setup, self.temporary_schema]).encode()

    @property
    def is_too_large(self) -> bool:
        """Whether a request could not carry it."""
        return len(self.encoded) + len(self._context[1]) > SESSION_BYTES_MAX

    def context(self) -> bytes:
        """Return the body of a step's `CONTEXT`."""
        if self._context[0] != self._locks.version:
            context = {
                "pid": self._process_id,
                "revision": REVISION,
                "sequences": self._sequences,
                **self._locks.view(self._process_id),
            }
            self._context = self._locks.version, json.dumps(context, separators=(",", ":")).encode()
        text = self.tables.added_to(self._context[1])
        return with_inputs(text, self.inputs) if self.inputs else text

    def record(self, facts: dict[str, Any]) -> None:
        """Take the facts of a reply that ends a transaction."""
        if "defaults" in facts:
            self._parameters[DEFAULTS] = json.dumps(facts["defaults"])
            self.encoded = self.encode()
        if "setup" in facts:
            self._setup, self.temporary_schema = facts["setup"], facts["schema"]
            self.encoded = self.encode()
        if "sequences" in facts:
            self._sequences, self._context = self._sequences | facts["sequences"], (-1, b"")
        if "timeouts" in facts:
            self.timeouts = Timeouts(*facts["timeouts"])

    def discard_sequences(self) -> None:
        """Forget `currval` and `lastval`."""
        self._sequences, self._context = {}, (-1, b"")
