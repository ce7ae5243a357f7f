"""Connects the ledger to its store, to the gateway's public keys, and to the operator."""

import os
import time
from collections.abc import Callable, Mapping

from exec_wrapper.adapters.outside.execution import Execution
from exec_wrapper.adapters.outside.ledger import Ledger, Verdict
from exec_wrapper.adapters.outside.signatures import signature_check
from exec_wrapper.adapters.outside.store import OutsideStore
from exec_wrapper.protocol.description import OUTSIDE_STORE, Description
from exec_wrapper.protocol.http_messages import UPDATE_TOO_LARGE
from exec_wrapper.protocol.operator_requests import PREFIX
from exec_wrapper.protocol.outside_messages import OUTBOX_BYTES_MAX, OUTBOX_ITEMS_MAX, RECORD_BYTES_MAX, Call, pack
from exec_wrapper.protocol.wire import EFFECT_ABANDONED, Notice, OutboxReport
from exec_wrapper.service_adapter import RequestContext
from exec_wrapper.stores.service_encoding import split_update
from exec_wrapper.stores.store import Store

_EDIT_BYTES_MAX = 256
"""What an update needs for one record, apart from a large value."""
_SPARE_RECORDS = 32
"""Room for the reply, and for the records that end a parked request."""


class Keeper:
    """The ledger of a running adapter."""

    def __init__(
        self,
        description: Description,
        stores: Mapping[str, Store],
        waiting_jobs: Callable[[int], Mapping[str, str]],
        notify: Callable[[Notice], None],
    ) -> None:
        """See `Ledger` for `waiting_jobs`.

        Raises:
            StartFailed: the image cannot check signatures.
        """
        self.store = _own_store(stores)
        is_signed = signature_check(description.gateway_keys)
        self.ledger = Ledger(
            self.store,
            description.outside,
            description.request_timeout_ms,
            is_signed,
            waiting_jobs,
            description.read_prefixes,
            description.keeps_server,
        )
        self.result_bytes_max = 2**31
        self._notify = notify
        self._reported = OutboxReport(bytes_max=OUTBOX_BYTES_MAX, items_max=OUTBOX_ITEMS_MAX)
        self._reported_version = -1

    def begin(self, payload: bytes, context: RequestContext) -> Verdict | Execution:
        """Like `Ledger.begin`, but refuse an operator's request that changes more records than fit an update."""
        step = self.ledger.begin(payload, context)
        if isinstance(step, Verdict):
            self._reported_version = -1  # A poll changes the report, but no record.
            if payload.startswith(PREFIX) and step.reply.status == 200 and not self._fits(step, 0):
                return Verdict(UPDATE_TOO_LARGE, {})
        return step

    def park(self, execution: Execution, changes: bytes) -> Verdict:
        """Like `Ledger.park`, but fail the request if this update, or a later one that abandons it, would not fit."""
        verdict = self.ledger.park(execution, changes)
        fits = self._fits(verdict, 2 * len(execution.deferred))
        return verdict if fits else self.ledger.fail(execution, UPDATE_TOO_LARGE)

    def fits_call(self, call: Call) -> bool:
        """Return whether a daemon's call can be parked."""
        size = len(pack(call))
        return size <= RECORD_BYTES_MAX and size + _SPARE_RECORDS * _EDIT_BYTES_MAX <= self.result_bytes_max // 2

    def _fits(self, verdict: Verdict, more_records: int) -> bool:
        records = len(verdict.writes) + more_records + _SPARE_RECORDS
        value_bytes = sum(len(value or b"") for value in verdict.writes.values())
        return records * _EDIT_BYTES_MAX + value_bytes <= self.result_bytes_max

    def write(self, verdict: Verdict) -> None:
        """Change the records as a verdict says."""
        if verdict.writes:
            self.store.write(verdict.writes)
        if verdict.abandoned:
            self._notify(Notice(EFFECT_ABANDONED, verdict.abandoned))

    def take_report(self) -> list[Notice]:
        """Return the state of the outbox, if it has changed since the last call."""
        if self._reported_version == self.store.version:
            return []
        earlier, self._reported, self._reported_version = self._reported, self.ledger.report(), self.store.version
        return [] if earlier == self._reported else [self._reported.notice()]


def abandon_parked(stores: Mapping[str, Store]) -> str:
    """Abandon all parked requests in open stores, outside a cell. Return an effect that may have been made, if any.

    The changes that a parked request has saved fit only the present content of the stores, so this must precede any
    other change. The next `capture` does not report it.
    """
    store = _own_store(stores)
    ledger = Ledger(store, (), 0, signature_check(()), lambda _: {})
    verdict = ledger.abandon_all(RequestContext(0, time.time_ns() // 1000, os.urandom(32)))
    for name, update in split_update(verdict.prefix, list(stores)).items():
        stores[name].apply(update)
    store.write(verdict.writes)
    store.capture()
    return verdict.abandoned


def _own_store(stores: Mapping[str, Store]) -> OutsideStore:
    store = stores[OUTSIDE_STORE]
    assert isinstance(store, OutsideStore)
    return store
