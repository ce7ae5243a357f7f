"""The adapter for a database that serves SQL clients. Management commands work as for any service.

An update that is too large for one request is stored, or *staged*, in parts. Its transaction has the *hold* meanwhile,
and others must wait. A replica that has executed it is *ahead*: its database has the change, but the replicated state
does not. See docs/internals/rules/postgresql.md, T11.
"""

import logging
import os
import re
import sys
from binascii import a2b_base64
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, cast

from exec_wrapper.adapters.http.runner import Runner
from exec_wrapper.adapters.http.upkeep import Upkeep
from exec_wrapper.adapters.outside.signatures import signature_check
from exec_wrapper.adapters.sql.engine import Engine
from exec_wrapper.adapters.sql.limits import Limits
from exec_wrapper.adapters.sql.readers import Detach
from exec_wrapper.adapters.sql.rebuild import RebuildFailed
from exec_wrapper.adapters.sql.results import Repeat, failure
from exec_wrapper.adapters.sql.roles import Roles
from exec_wrapper.adapters.sql.server import DETACHED_READS_MAX, RUNNING_READS_MAX, read_secret
from exec_wrapper.adapters.sql.transaction import NotInLane
from exec_wrapper.protocol import checked_requests as checked
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.description import NO_READS_VARIABLE, Description
from exec_wrapper.protocol.operator_requests import (
    COMMAND,
    EXIT_STATUS_HEADER,
    PREFIX,
    SCHEDULE,
    decode_operator_request,
)
from exec_wrapper.protocol.sql import extras, requests
from exec_wrapper.protocol.sql.owners import lost_subjects, with_terms
from exec_wrapper.protocol.sql.requests import HOLD, NO_TERMS, Reply, Request, decode_request
from exec_wrapper.protocol.sql.signing import PUBLIC_KEY, REFUSAL, SIGNATURE_HEADER, signed_data
from exec_wrapper.protocol.sql.wire import CONFLICT, SqlError
from exec_wrapper.protocol.wire import UNVOTED_PREFIX
from exec_wrapper.service_adapter import Outcome, RequestContext, SequencedUpdate, Snapshot
from exec_wrapper.stores.store import StoreError, UnsupportedChange

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore

_logger = logging.getLogger(__name__)

_NOT_THE_FRONT = http.error_reply(403, "refused", REFUSAL)
_HELD = http.error_reply(503, "busy", "A large transaction is committing. Nothing was changed; try again.")
_UPGRADED = http.HttpReply(
    200,
    b"OK",
    [EXIT_STATUS_HEADER + b": 0"],
    [b"The database has revision %d. Restart the proxy.\n" % requests.REVISION],
)
_CRASHED = SqlError("58000", "the database has failed on this statement; nothing was changed")
_LANES_MIN = 4
"""A lane only waits for the server, so a slow step should not keep a query waiting even on one processor."""
_SWITCH_INTERVAL_S = 0.0002
"""While a detached read sorts rows, each system call of a commit would otherwise cost 5 ms."""

SIGNATURES_MAX = 2
"""While its key is being replaced, the proxy signs with both."""
_SIGNATURE = re.compile(rb"\r\n" + SIGNATURE_HEADER + rb": ([A-Za-z0-9+/]{86}==)")


class SqlAdapter:
    """Executes the requests of the proxy. A `Runner` executes those of operators. Implements `ServiceAdapter`."""

    snapshot: Snapshot = "blocking"
    detached_reads_max = DETACHED_READS_MAX

    def __init__(self, description: Description) -> None:
        """Start the database with its durable state."""
        self.service, self.version, self.state_format = description.name, description.version, description.state_format
        upkeep = self._upkeep = Upkeep(description, clients=self)
        runner = self._runner = Runner(upkeep)
        self._state, self._service, self.limit_results = upkeep.state, upkeep.service, runner.limit_results
        self.cursor, self.sync_before, self.check_disk = upkeep.cursor, upkeep.sync_before, upkeep.check_disk
        self.use_notice_sender, self.take_notices = upkeep.use_notice_sender, runner.take_notices
        self.read_prefixes = [] if os.environ.get(NO_READS_VARIABLE) else [requests.READ_PREFIX, checked.READ_PREFIX]
        self.lanes = max(_LANES_MIN, min(upkeep.lane_count, RUNNING_READS_MAX))
        self._detach: Callable[[int], bool] | None = None
        self._can_rebuild = True
        self._store = cast("SqlStore", self._state.stores["postgresql"])
        options = next(spec.options for spec in description.stores if spec.name == self._store.name)
        key = read_secret(options, PUBLIC_KEY)
        self._decode, self._key_reply = request_decoder(key), checked.encode_key_reply(bytes.fromhex(key.decode()))
        self._roles = Roles(self._store)
        try:
            upkeep.start()
            self._engine = Engine(description, self._store, self._roles)
        except BaseException:
            upkeep.close()
            raise

    def use_limits(self, limits: Limits) -> None:
        """Replace the internal limits, while no transaction is open."""
        self._settle()
        vars(self._store.limits).update(vars(limits))

    def close(self) -> None:
        """Stop the database. Changes that were not synced are lost."""
        self.disconnect()
        self._upkeep.close()

    def close_disk(self) -> None:
        """See `ServiceAdapter`."""
        self._settle()
        self._upkeep.close_disk()

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        if request == checked.KEY_QUESTION:
            self._state.skip(context.sequence)
            return Outcome(self._key_reply, b"")
        if request.startswith(PREFIX + SCHEDULE.encode()):
            return self._runner.execute(request, context)
        is_of_operator = request.startswith(PREFIX) and not checked.is_checked(request)
        if is_of_operator and not self._store.staging.hold:
            self._settle()
            wanted = decode_operator_request(request)
            if wanted is not None and wanted[:2] == (COMMAND, requests.FINISH_UPGRADE):
                return self._finish_upgrade(context)
            return self._runner.execute(request, context)
        decoded = self._decode(request)
        if decoded is None:
            refusal = _HELD if is_of_operator else _NOT_THE_FRONT
            outcome = Outcome(http.canonical_reply(refusal, b"POST", context.timestamp_us, 0), b"")
        else:
            outcome = (
                # Try twice, since the first attempt may only find that the server has failed earlier.
                self._try(decoded, context) or self._try(decoded, context) or Outcome(failure(_CRASHED).encode(), b"")
            )
        if self.cursor() <= context.sequence:
            self._state.skip(context.sequence)
        self._state.may_compact = self._store.ahead is None
        return outcome

    def _finish_upgrade(self, context: RequestContext) -> Outcome:
        """Give the state the latest revision. It changes the replies, so it is an ordered request."""
        self._upkeep.revive_databases()
        self._store.raise_revision()
        update = self._state.capture(context.sequence, [self._store.name])
        reply = http.canonical_reply(_UPGRADED, b"POST", context.timestamp_us, http.ERROR_REPLY_BYTES_MAX)
        return Outcome(reply, update)

    def _try(self, request: Request, context: RequestContext) -> Outcome | None:
        """Execute an ordered request. If the server or a connection has failed, recover and return None."""
        try:
            self._engine.drop_outdated_connections()
            reply = self._answer(request, context, is_alone=True)
            update = self._state.capture(context.sequence, [self._store.name]) if self._store.is_prepared else b""
            return Outcome(reply.encode(), update)
        except (SqlError, Repeat, UnsupportedChange) as error:
            if request.action in (requests.COMMIT, requests.ORDERED_ROUND):
                (self._engine.hide_uncommitted if self._store.ahead is None else self.disconnect)()
                self._upkeep.discard()
            return Outcome(failure(error).encode(), b"")
        except (OSError, StoreError) as error:
            _logger.warning("undoing request %d: %s", context.sequence, error)
            self._recover(error)
            return None

    def _recover(self, error: Exception) -> None:
        self.disconnect()
        if isinstance(error, RebuildFailed):
            self._upkeep.restart_databases()
            return
        self._upkeep.end_statements()
        if not self._upkeep.revive_databases():
            self._upkeep.discard()

    def _answer(self, request: Request, context: RequestContext, is_alone: bool, detach: Detach = None) -> Reply:
        """Answer a request, unless its proxy no longer owns the locks or channels (C12)."""
        if request.action == requests.CANCEL:
            self._engine.cancel(request.attempt)
            return Reply()
        owners = self._store.staging.owners  # They may change while a detached read runs.
        if request.terms != NO_TERMS:
            if lost := lost_subjects(request, owners):
                return Reply(requests.NOT_OWNER, facts={"subjects": lost})
            request = request._replace(terms=NO_TERMS)  # The engine must recognize a request that is repeated.
        reply = self._carry_out(request, context, is_alone, detach)
        return with_terms(request, reply, owners, self._store.hand_over) if "uses" in reply.facts else reply

    def _carry_out(self, request: Request, context: RequestContext, is_alone: bool, detach: Detach) -> Reply:
        store, action = self._store, request.action
        if action == requests.CHECK_TERMS:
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
            if action in (requests.ROUND, requests.ORDERED_ROUND):
                return self._engine.run_round(request, is_alone, context.timestamp_us)
            if action == requests.CLAIM:
                return Reply(facts={"uses": list(request.tail)})
            if action == requests.PIN:
                return self._engine.set_pins(request, context.timestamp_us)
            result = self._engine.run(request, is_alone, context.timestamp_us, detach)
            if not request.has_turn:
                return result.reply(request.page)
            if action == requests.COMMIT and (
                result.output.size > store.limits.page_bytes or request.part or request.page
            ):
                store.postpone()  # After the commit, a replica could not produce the further pages.
            reply = result.reply(request.page)
            return self._commit_in_parts(request, reply, context) if store.ahead or request.part else reply
        return Reply()

    def _commit_in_parts(self, request: Request, reply: Reply, context: RequestContext) -> Reply:
        """Take the hold, stage one part of the update, or apply it."""
        store, update, part_bytes = self._store, self._store.ahead, self._store.limits.part_bytes
        if update is None:
            raise CONFLICT()
        hold = (request.attempt + update.hash.digest() + reply.digest).hex().encode()
        count = -(-update.size // part_bytes)
        if not request.part and not request.page:
            store.stage(HOLD, 0, hold, context.timestamp_us)
        if store.staging.hold != hold or (request.part > count and not store.apply_staged(count)):
            raise CONFLICT()
        if 0 < request.part <= count:
            part = update.read((request.part - 1) * part_bytes, part_bytes)
            store.stage(HOLD, request.part, requests.pack_part(part), context.timestamp_us)
        return Reply(digest=reply.digest) if request.part else reply._replace(facts={**reply.facts, "parts": count})

    # ── reads ──

    def begin_reads(self) -> None:
        """See `ConcurrentReader`."""
        self._engine.drop_outdated_connections()
        try:
            if self._store.ahead is None and (self._can_rebuild or not self._store.window.head.starts):
                self._roles.refresh()
                self._engine.prepare_lanes()
                self._can_rebuild = True
        except (OSError, StoreError) as error:
            _logger.warning("%s", error)
            self._can_rebuild = not isinstance(error, RebuildFailed)  # Reads that need no rebuild can then go on.
            self._recover(error)

    def use_detaching(self, detach: Callable[[int], bool]) -> None:
        """See `ConcurrentReader`."""
        self._detach = detach
        sys.setswitchinterval(_SWITCH_INTERVAL_S)

    def forget_transactions(self) -> None:
        """Drop what is cached of open transactions and pins. No reply may depend on that."""
        if self._store.ahead is None:
            self._engine.forget()

    def read(self, lane: int, request: bytes, context: RequestContext) -> bytes | None:
        """See `ConcurrentReader`."""
        decoded = self._decode(request)
        if decoded is None or decoded.must_be_ordered or self._store.ahead is not None:
            return None
        try:
            if decoded.action == extras.LOOK_UP and request.startswith(UNVOTED_PREFIX):
                return self._store.unvoted.look_up(decoded.tail)
            return self._answer(decoded, context, False, self._detach and partial(self._detach, lane)).encode()
        except (SqlError, Repeat) as error:
            return failure(error).encode()
        except (NotInLane, OSError, StoreError):
            return None

    def ready_lanes(self, wanted: int) -> int:
        """See `ConcurrentReader`."""
        return self.lanes

    def end_reads(self, up_to: int) -> None:
        """See `ConcurrentReader`."""
        if self.cursor() <= up_to:
            self._state.skip(up_to)

    def prepare_next_request(self) -> None:
        """Nothing runs between requests, so there is nothing to undo."""

    def keep_warm(self) -> None:
        """A database has no typical request."""

    # ── state ──

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        if updates:
            self._settle()
        self._upkeep.apply_updates(updates, up_to)

    def rewind(self, cursor: int) -> None:
        """See `Rewindable`."""
        self._settle()
        self._upkeep.rewind(cursor)

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        """See `ServiceAdapter`. A commit in parts is not in the state yet; its next part executes it again."""
        if self._store.ahead is not None:
            self.disconnect()
            try:
                self._store.undo_ahead()
            except (StoreError, UnsupportedChange) as error:
                _logger.warning("cannot undo a large commit for a snapshot: %s", error)
        return self._upkeep.take_state(point, state_format, part_bytes_max)

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        self._settle()
        self._upkeep.set_state(point, state_format, parts)

    def sync(self) -> int:
        return self.sync_before(self.cursor())

    def _settle(self) -> None:
        """End all clients' connections, and undo a large commit that is not yet in the replicated state."""
        self.disconnect()
        if self._store.ahead is not None:
            self._upkeep.discard()
        self._state.may_compact = True

    # ── for the upkeep; see `Clients` ──

    def before_request(self) -> None:
        """A management command may change anything, so its update ends the window."""
        self._store.window.end()
        self._store.schema.publish_revision()

    def hide_uncommitted(self) -> None:
        """Snapshots and compactions need this."""
        if self._store.ahead is not None:
            self._settle()
            return
        with suppress(StoreError):  # The server has exited, and the store will be rebuilt.
            self._engine.hide_uncommitted()

    def disconnect(self) -> None:
        """End all connections of clients."""
        with suppress(StoreError):  # The server has exited, and the store will be rebuilt.
            self._engine.close()


def request_decoder(public_key: bytes) -> Callable[[bytes], Request | None]:
    """Return a function that decodes a payload, or returns None unless it is signed, or checked for this key (N1).

    A replica has only the public key, so it cannot forge a request.
    """
    is_signed, key = signature_check([public_key.decode()]), bytes.fromhex(public_key.decode())

    def decode(payload: bytes) -> Request | None:
        if checked.is_checked_for(key, payload):
            # The same proxy may pass on NFS calls, in which a client can put any bytes.
            is_sql = payload.startswith((requests.READ_PREFIX, requests.WRITE_PREFIX), checked.MARK_BYTES)
            return decode_request(payload, checked.MARK_BYTES) if is_sql else None
        signatures, data = _SIGNATURE.findall(payload, 0, payload.find(b"\r\n\r\n")), signed_data(payload)
        for signature in signatures[:SIGNATURES_MAX]:
            if is_signed(data, a2b_base64(signature)):
                return decode_request(payload)
        return None

    return decode
