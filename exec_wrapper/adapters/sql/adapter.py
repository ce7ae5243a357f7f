"""The generic adapter for a database that serves SQL clients. Management commands work as for any service."""

import logging
import os
from contextlib import suppress
from typing import TYPE_CHECKING, ContextManager, Iterator, Optional, Sequence, cast

from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.adapters.shim import LANES_MAX
from exec_wrapper.adapters.sql.authentication import request_decoder
from exec_wrapper.adapters.sql.engine import Engine, NotInLane
from exec_wrapper.adapters.sql.results import Repeat
from exec_wrapper.adapters.sql.roles import Roles
from exec_wrapper.adapters.sql.server import read_secret
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.description import NO_READS_VARIABLE, Description
from exec_wrapper.protocol.operator_requests import PREFIX, SCHEDULE
from exec_wrapper.protocol.sql import extras, requests
from exec_wrapper.protocol.sql.requests import HOLD, PAGE_BYTES, PART_BYTES, Reply, Request
from exec_wrapper.protocol.sql.signing import PUBLIC_KEY
from exec_wrapper.protocol.sql.wire import CONFLICT, SqlError
from exec_wrapper.protocol.wire import UNVOTED_PREFIX
from exec_wrapper.service_adapter import Outcome, RequestContext, SequencedUpdate
from exec_wrapper.stores.store import StoreError, UnsupportedChange

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore

_logger = logging.getLogger(__name__)

_NOT_THE_FRONT = http.error_reply(
    403, "refused", "Only `spare proxy --postgres-listen` with this site's front_key is served."
)
_HELD = http.error_reply(503, "busy", "A large transaction is committing. Nothing was changed; try again.")
_CRASHED = SqlError("58000", "the database has failed on this statement; nothing was changed")


class SqlAdapter(GenericAdapter):
    """Executes the requests of the proxy."""

    def __init__(self, description: Description) -> None:
        """Start the database with its durable state."""
        super().__init__(description)
        self.read_prefixes = [] if os.environ.get(NO_READS_VARIABLE) else [requests.READ_PREFIX]
        self.lanes = min(self.lanes, LANES_MAX - 2)
        self._store = cast("SqlStore", self._state.stores["postgresql"])
        options = next(spec.options for spec in description.stores if spec.name == self._store.name)
        self._decode = request_decoder(read_secret(options, PUBLIC_KEY))
        self._schema_version = self._store.schema.version
        self._roles = Roles(self._store)
        self._engine = Engine(description, self._store, self._roles)

    def close(self) -> None:
        """See `GenericAdapter`."""
        if hasattr(self, "_engine"):
            self._disconnect()
        super().close()

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        """See `ServiceAdapter`."""
        if request.startswith(PREFIX + SCHEDULE.encode()):
            return super().execute(request, context)
        if request.startswith(PREFIX) and not self._store.staging.hold:
            self._settle()
            return super().execute(request, context)
        decoded = self._decode(request)
        if decoded is None:
            refusal = _HELD if request.startswith(PREFIX) else _NOT_THE_FRONT
            outcome = Outcome(http.canonical_reply(refusal, b"POST", context.timestamp_us, 0), b"")
        else:
            outcome = self._try(decoded, context) or self._try(decoded, context) or Outcome(_failure(_CRASHED), b"")
        if self.cursor() <= context.sequence:
            self._state.skip(context.sequence)
        self._state.may_compact = self._store.ahead is None
        return outcome

    def _try(self, request: Request, context: RequestContext) -> Optional[Outcome]:
        """Return None if the server or a connection has failed, which may have happened before this request."""
        try:
            self._drop_outdated_connections()
            reply = self._answer(request, context, is_alone=True)
            update = self._state.capture(context.sequence, [self._store.name]) if self._store.is_prepared else b""
            return Outcome(reply.encode(), update)
        except (SqlError, Repeat, UnsupportedChange) as error:
            if request.action == requests.COMMIT:
                self._engine.roll_back()
                self._discard()
            return Outcome(_failure(error), b"")
        except (OSError, StoreError) as error:
            _logger.warning("undoing request %d: %s", context.sequence, error)
            self._disconnect()
            self._end_statements()
            if not self._revive_databases():
                self._discard()
            return None

    def _answer(self, request: Request, context: RequestContext, is_alone: bool) -> Reply:
        store, action = self._store, request.action
        if action == requests.CANCEL:
            self._engine.cancel(request.attempt)
            return Reply()
        if action == extras.LOOK_UP:  # It has been ordered, so its reply is voted on (T14).
            return Reply()
        self._roles.refresh()
        if action == requests.VERIFIER:
            return self._roles.look_up(request.tail, context.timestamp_us)
        assert is_alone or action not in (requests.STAGE, requests.UNSTAGE), "T11: only ordered requests stage"
        if action == requests.STAGE:
            store.stage(request.key, request.staged_bytes, request.tail, context.timestamp_us)
        elif action == requests.UNSTAGE:
            return Reply(facts={"has_more": store.unstage(request.key, context.timestamp_us)})
        elif store.staging.hold and not store.staging.hold.startswith(request.attempt.hex().encode()):
            return Reply(requests.BUSY, facts={"progress": store.staging.progress()})
        else:
            if store.ahead is not None and not self._engine.has_result(request):
                self._settle()
            result = self._engine.run(request, is_alone)
            if action == requests.COMMIT and (result.output.size > PAGE_BYTES or request.part or request.page):
                store.postpone()  # After the commit, a replica could not produce the further pages.
            reply = result.reply(request.page)
            return self._commit_in_parts(request, reply, context) if store.ahead or request.part else reply
        return Reply()

    def _commit_in_parts(self, request: Request, reply: Reply, context: RequestContext) -> Reply:
        """Take the hold, stage one part of the update, or apply it."""
        store, update = self._store, self._store.ahead
        if update is None:
            raise CONFLICT()
        hold = (request.attempt + update.hash.digest() + reply.digest).hex().encode()
        count = -(-update.size // PART_BYTES)
        if not request.part and not request.page:
            store.stage(HOLD, 0, hold, context.timestamp_us)
        if store.staging.hold != hold or (request.part > count and not store.apply_staged(count)):
            raise CONFLICT()
        if 0 < request.part <= count:
            part = update.read((request.part - 1) * PART_BYTES, PART_BYTES)
            store.stage(HOLD, request.part, requests.pack_part(part), context.timestamp_us)
        return Reply(digest=reply.digest) if request.part else reply._replace(facts={**reply.facts, "parts": count})

    # ── reads ──

    def begin_reads(self) -> None:
        """See `ConcurrentReader`."""
        self._drop_outdated_connections()

    def read(self, lane: int, request: bytes, context: RequestContext) -> Optional[bytes]:
        """See `ConcurrentReader`."""
        decoded = self._decode(request)
        if decoded is None or decoded.must_be_ordered or self._store.ahead is not None:
            return None
        try:
            if decoded.action == extras.LOOK_UP and request.startswith(UNVOTED_PREFIX):
                return self._engine.unvoted.look_up(decoded.tail)
            return self._answer(decoded, context, is_alone=False).encode()
        except (SqlError, Repeat) as error:
            return _failure(error)
        except (NotInLane, OSError, StoreError):
            return None

    def ready_lanes(self, wanted: int) -> int:
        """See `ConcurrentReader`."""
        return self.lanes

    def prepare_next_request(self) -> None:
        """Nothing runs between requests, so there is nothing to undo."""

    def keep_warm(self) -> None:
        """A database has no typical request."""

    # ── state: each of these needs the database without an open transaction ──

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        """See `ServiceAdapter`."""
        if updates:
            self._settle()
        super().apply_updates(updates, up_to)

    def rewind(self, cursor: int) -> None:
        """See `Rewindable`."""
        self._settle()
        super().rewind(cursor)

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        """See `ServiceAdapter`. A commit in parts is not in the state yet; its next part executes it again."""
        if self._store.ahead is not None:
            self._disconnect()
            try:
                self._store.undo_ahead()
            except (StoreError, UnsupportedChange) as error:
                _logger.warning("cannot undo a large commit for a snapshot: %s", error)
        return super().take_state(point, state_format, part_bytes_max)

    def _paused(self, is_needed: bool = True) -> ContextManager[None]:  # type: ignore[override]
        """Snapshots and compactions use this."""
        if is_needed:
            self._settle()
        return super()._paused(is_needed=False)

    def _settle(self) -> None:
        self._disconnect()
        if self._store.ahead is not None:
            self._discard()
        self._state.may_compact = True

    def _disconnect(self) -> None:
        with suppress(StoreError):  # The server has exited, and the store will be rebuilt.
            self._engine.roll_back()
        self._engine.disconnect()

    def _drop_outdated_connections(self) -> None:
        if self._schema_version != self._store.schema.version:
            self._schema_version = self._store.schema.version
            self._engine.disconnect()


def _failure(error: Exception) -> bytes:
    if isinstance(error, Repeat):
        return Reply(error.args[0], facts=dict(*error.args[1:])).encode()
    return Reply(
        requests.FAILED, (error if isinstance(error, SqlError) else SqlError("0A000", str(error))).encode()
    ).encode()
