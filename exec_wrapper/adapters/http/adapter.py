"""The generic adapter: a `ServiceAdapter`, `Rewindable` and `ConcurrentReader` for an unmodified HTTP service."""

import os
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from exec_wrapper.adapters.http.runner import Runner
from exec_wrapper.adapters.http.service import own_request
from exec_wrapper.adapters.http.upkeep import Upkeep
from exec_wrapper.adapters.outside.losses import LossNotices
from exec_wrapper.adapters.outside.store import OutsideStore
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.description import KEEPS_SERVER_VARIABLE, NO_READS_VARIABLE, OUTSIDE_STORE, Description
from exec_wrapper.protocol.operator_requests import PREFIX
from exec_wrapper.protocol.outside_messages import MESSAGE_START
from exec_wrapper.protocol.wire import Notice
from exec_wrapper.service_adapter import RequestContext, Snapshot


class GenericAdapter:
    """Runs the service that a `Description` defines. Its `Upkeep` has the state, and its `Runner` the writes."""

    snapshot: Snapshot = "blocking"

    def __init__(self, description: Description) -> None:
        """Start the service with its durable state, and warm it up."""
        if KEEPS_SERVER_VARIABLE in os.environ:
            description = replace(description, keeps_server=True, read_prefixes=[], daemons=[])
        self.service, self.version, self.state_format = description.name, description.version, description.state_format
        upkeep = self._upkeep = Upkeep(description, clients=None)
        runner = self._runner = Runner(upkeep)
        self._description, self._state, self._service = description, upkeep.state, upkeep.service
        prefixes = [] if os.environ.get(NO_READS_VARIABLE) else description.read_prefixes
        self.read_prefixes: Sequence[bytes] = [prefix.encode() for prefix in prefixes]
        self.lanes = upkeep.lane_count
        self.execute, self.limit_results = runner.execute, runner.limit_results
        self.prepare_next_request = runner.prepare_next_request
        self.apply_updates, self.rewind = upkeep.apply_updates, upkeep.rewind
        self.take_state, self.set_state = upkeep.take_state, upkeep.set_state
        self.cursor, self.sync_before, self.check_disk = upkeep.cursor, upkeep.sync_before, upkeep.check_disk
        self.use_notice_sender, self.close_disk = upkeep.use_notice_sender, upkeep.close_disk
        self._losses = LossNotices(cast(OutsideStore, self._state.stores[OUTSIDE_STORE]))
        try:
            upkeep.start()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Stop the service. Changes that were not synced are lost."""
        self._runner.close()
        self._upkeep.close()

    def sync(self) -> int:
        """See `ServiceAdapter`."""
        return self.sync_before(self.cursor())

    def take_notices(self) -> list[Notice]:
        """Return what the operator should learn about the service, once."""
        return self._losses.take() + self._runner.take_notices()

    def repeat_notices(self) -> None:
        """Have the next `take_notices` report the lasting conditions again, since the manager may have restarted."""
        self._losses.repeat()
        self._runner.repeat_notices()

    # ── reads ──

    def begin_reads(self) -> None:
        """See `ConcurrentReader`. The stores stay read-only until another method needs them."""
        self._runner.last_write = None
        if self._upkeep.lanes.is_read_only or not self._upkeep.lanes.is_usable:
            return
        self._upkeep.prepare_service()
        if self._service.is_application_running():  # Otherwise its start writes, and must be ordered.
            self._upkeep.begin_request(RequestContext(self.cursor(), 0, bytes(32)))
            self._upkeep.lanes.prevent_writes()

    def read(self, lane: int, request: bytes, context: RequestContext) -> bytes | None:
        """See `ConcurrentReader`. Any idle worker takes the request, so `lane` is not used."""
        parsed = None if request.startswith((PREFIX, MESSAGE_START)) else http.parse_request(request)
        if parsed is None:
            return None
        bytes_max = self._runner.result_bytes_max
        reply = http.find_refusal(self._description.refusals, parsed)
        if reply is None:
            reply = self._upkeep.lanes.read(parsed, context, bytes_max)
        if reply is None:
            return None
        self._runner.failures.count(request, reply)
        return http.canonical_reply(reply, parsed.method, context.timestamp_us, bytes_max)

    def ready_lanes(self, wanted: int) -> int:
        """See `ConcurrentReader`."""
        return self._upkeep.lanes.ready_lanes(wanted)

    def end_reads(self, up_to: int) -> None:
        """See `ConcurrentReader`."""
        if self._upkeep.lanes.has_failed:
            self._upkeep.lanes.allow_writes()
        if self.cursor() <= up_to:
            self._state.skip(up_to)

    def keep_warm(self) -> None:
        """See `ServiceAdapter`. Repeats the warm-up requests with writes prevented, unless a takeover restarts."""
        if not self.read_prefixes or self._upkeep.restarts_application:
            return
        self.begin_reads()
        for request in self._description.warm_up:
            context = RequestContext(self.cursor(), time.time_ns() // 1000, os.urandom(32))
            self._upkeep.lanes.read(own_request(request, self._description), context, 0)
        self._upkeep.lanes.allow_writes()
        self._upkeep.are_caches_stale = True
