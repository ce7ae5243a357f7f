"""The endpoints for operators: the control socket, the management port and the HTTP health endpoint.

These methods affect only this server. Whatever changes the cell is a request that the operator has signed.
"""

import contextlib
from collections.abc import AsyncIterator, Sequence
from functools import partial

import msgspec
from msgspec.structs import replace

from agreement.identifiers import MemberId
from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import Reconfigure, Request
from replica_manager.byzantine.messages import Manifest
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import SigningFileError
from replica_manager.protocol.addresses import parse_address
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import Control, Handler
from replica_manager.protocol.control_results import (
    TEXT_LENGTH_MAX,
    ClockAccepted,
    CopiedPoint,
    Document,
    Explanation,
    Offer,
    Standing,
)
from replica_manager.protocol.health import span_text
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.maintenance import Maintenance
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.restart_job import RESTART_PAYLOAD
from replica_manager.protocol.status import Status
from replica_manager.server.byzantine.shell import ByzantineServer
from replica_manager.server.byzantine.status import LOOK_S, StatusSource
from replica_manager.server.control.event_stream import log_handlers
from replica_manager.server.control.health_http import serve_health
from replica_manager.server.control.image_requests import image_handlers
from replica_manager.server.control.management_port import start_management
from replica_manager.server.control.scrubs import Scrubs
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.server.own_name import listening_address
from replica_manager.server.reloading import Reloader
from replica_manager.server.storage.standby_source import StandbySource
from replica_manager.server.storage.update_archive import UpdateArchive
from replica_manager.system.clock import monotonic_ms
lazy from replica_manager.server.byzantine.host_watch import HostWatch

PIECE_BYTES = 1024 * 1024


async def open_endpoints(
    config: Config,
    server: ByzantineServer,
    lifecycle: Lifecycle,
    stack: contextlib.AsyncExitStack,
    reloader: Reloader | None = None,
    archive: UpdateArchive | None = None,
    standby: StandbySource | None = None,
) -> None:
    """Open the endpoints of `server`, and start to watch its health. `stack` closes them."""
    own, source = MemberId.server(server.id), StatusSource(server, archive, standby)
    methods = Methods(server, source, lifecycle)
    reloader = reloader or Reloader(config, own, server.events.record)
    reloader.follow(source.backups.configure, stack)
    scrubs = Scrubs(
        config, server.id, server.core.scrub, server.domains, server.service_watch, server.touch, server.record
    )
    reloader.follow(scrubs.configure, stack)
    scrubs.begin(lifecycle)
    source.backups.watch_standby(lifecycle, server.events.record)

    hosts = _watch_hosts(config, server, lifecycle) if config.recovery.host_command else None
    if hosts is not None:
        reloader.follow(hosts.configure, stack)

    def status() -> Status:
        return source.status(scrubs.report() if hosts is None else scrubs.report() | hosts.report())

    handlers = (
        methods.handlers()
        | image_handlers(config, server.id)
        | server.pause.handlers()
        | scrubs.handlers()
        | ({} if hosts is None else hosts.handlers())
        | log_handlers(server.events, CellPaths.of(config), own)
        | source.backups.handlers(lambda: source.health.takes_commands)
        | Control.status.served_by(status)
        | Control.reload.served_by(reloader.reload)
        | Control.acknowledge.served_by(server.service_watch.acknowledge)
        | Control.set_aside.served_by(server.booting.list_all)
        | Control.prune.served_by(server.booting.prune)
    )
    control = start_management(
        config,
        own,
        handlers,
        audit=server.audit,
        disconnect_keys=server.links.disconnect_keys,
        stop=lifecycle.stop,
        report=server.events.report,
        stack=stack,
    )
    await control.open()
    lifecycle.repeat(LOOK_S, source.look)
    if address := next(peer.admin_address for peer in config.server if peer.id == server.id):
        bound = listening_address(config, MemberId.server(server.id), parse_address(address))
        await serve_health(bound.text, status, server.events.report, stack)


def _watch_hosts(config: Config, server: ByzantineServer, lifecycle: Lifecycle) -> HostWatch:
    begin_maintenance = partial(server.maintenance.on_message, message=Maintenance(is_on=True))
    watch = HostWatch(config, server.id, server.record, begin_maintenance)
    lifecycle.repeat(LOOK_S, watch.look)
    return watch


class Methods:
    """The control methods that differ from those of a SPARE server."""

    def __init__(self, server: ByzantineServer, source: StatusSource, lifecycle: Lifecycle) -> None:
        self._server, self._core, self._source, self._lifecycle = server, server.core, source, lifecycle
        self._restart_digest = b""
        """Of the latest `RESTART_JOB`, the only request for the service that a pause lets through."""

    def handlers(self) -> dict[str, Handler]:
        """Return them by name."""
        return (
            Control.explain_operation.served_by(self.explain)
            | Control.replace_domain.served_by(self.recover)
            | Control.accept_clock.served_by(self.accept_clock)
            | Control.copied.served_by(self.copied)
            | Control.handover.served_by(self.handover)
            | Control.judge_states.served_by(self.judge_states)
            | Control.new_key.served_by(self.new_key)
            | Control.offer.served_by(self.offer)
            | Control.part.served_by(self.part)
            | Control.resolve.served_by(self.resolve)
            | Control.result.served_by(self.result)
            | Control.standing.served_by(self.standing)
            | Control.stop.served_by(self.stop)
            | Control.submit.served_by(self.submit)
            | Control.take_unordered.served_by(self.take_unordered)
            | (Control.show_tpm.served_by(self._server.tpm.show) if self._server.tpm else {})
        )

    def disconnect(self, member: MemberId, _reason: object, detail: str) -> None:
        """Close the link to a server, and refuse it for a while."""
        self._server.links.shut_out(str(member), detail)

    def stop(self, reason: str = "") -> Document:
        """Shut the process down cleanly."""
        self._lifecycle.stop(reason or "the operator requested it")
        return {"stopping": True}

    def accept_clock(self) -> ClockAccepted:
        """Trust this host's clock as it is. The service's time cannot be set back, because the order implies it."""
        clock, rules = self._source.clock, self._core.membership.rules
        if differences := list(self._core.status().wrong_clocks.values()):
            raise RequestRefused("no_effect", "; ".join(differences), "correct the clocks first")
        clock.accept()
        if (ahead_us := clock.watch.service_ahead_us) > 1000 * rules.max_clock_skew_ms:
            message = f"the service's time is {span_text(ahead_us)} ahead, and pbft and rebft cannot set it back"
            hint = "wait that long; or run `spare backup DIR` and `spare restore DIR --fresh`"
            raise RequestRefused("no_effect", message, hint)
        return {"released_s": 0}

    def handover(self, epoch: int, signed: bool = False) -> bytes:
        """Return the encoded handover that has ended `epoch`; empty if there is none.

        `signed` has no effect. Commands send it because a server of 0.5.0 otherwise omits the operator's signature.
        """
        if (handover := self._core.handover(epoch)) is None:
            return b""
        return msgspec.msgpack.encode(handover)

    async def new_key(self) -> bytes:
        """Return the public half of a key that this server uses as soon as an epoch names it."""
        try:
            return await self._server.keys.create()
        except (SigningFileError, OSError) as error:
            raise RequestRefused("failed", f"server {self._server.id} cannot store a key: {error}") from error

    def submit(self, request: bytes) -> Document:
        """Have the encoded `request` ordered. A new membership may come without its retired keys."""
        order = _request(request)
        if order.operations == (RESTART_PAYLOAD,):
            self._restart_digest = order.digest
        elif order.command is None and self._server.pause.is_paused:
            message = f"server {self._server.id} is paused, as for an upgrade or a restore"
            raise RequestRefused("not_ready", message, "repeat the command when the cell serves; see `spare status`")
        if isinstance(order.command, Reconfigure) and not order.command.membership.retired:
            new = order.command.membership
            retired = self._core.membership.retired_in(new)
            order = replace(order, command=Reconfigure(replace(new, retired=retired)))
        self._require(self._core.submit(order, monotonic_ms()))
        return {"submitted": True}

    def copied(self) -> CopiedPoint | None:
        """Say how far this server of a standby has copied its primary."""
        copied = self._core.status().copied
        return None if copied is None else CopiedPoint(copied.position, copied.time_us, copied.chain)

    def standing(self) -> Standing:
        """Say where this server is, for the backup of a halted cell."""
        return self._core.standing()

    def take_unordered(self, request: bytes, slot: int) -> Document:
        """Take a snapshot at `slot` for the operator's encoded `request`, without ordering it."""
        self._require(self._core.take_unordered(_request(request), slot))
        return {"taking": True}

    def result(self, request: bytes) -> tuple[Outcome, bytes] | None:
        """Return the outcome and reply of the `request` with this digest; None unless this server has executed it."""
        if self._server.pause.is_drained and request != self._restart_digest:
            return None  # A faulty server may have had it ordered after the export.
        found = self._core.first_result(request)
        return None if found is None or found.reply is None else (found.outcome, bytes(found.reply))

    def offer(self, number: int) -> Offer | None:
        """Describe the snapshot for the operator's request `number`; None until it is complete."""
        status = self._core.status()
        if not status.has_state:
            raise RequestRefused("not_ready", "it lacks the service's state")
        if self._core.has_declined(number):
            raise RequestRefused("damaged", "its domain has a damaged disk, and is not compared")
        if (manifest := self._manifest(number)) is None:
            return None
        domain = min(status.domains, key=lambda row: row.role == "starting").domain
        facts = (manifest.content_digest.hex(), manifest.digest.hex(), manifest.state_format)
        return Offer(domain, self._server.service[:TEXT_LENGTH_MAX], manifest.sequence + 1, *facts)

    async def part(self, number: int, index: int | None = None) -> AsyncIterator[bytes]:
        """Yield the part `index` of that snapshot in pieces; without an index, its encoded manifest."""
        data, manifest = None, self._manifest(number)
        if manifest is not None and index is None:
            data = msgspec.msgpack.encode(manifest)
        elif manifest is not None and index is not None:
            data = self._core.read_part(OPERATOR, index)
        if data is None:
            raise RequestRefused("export_failed", "it does not have that part of the snapshot")
        for start in range(0, len(data), PIECE_BYTES):
            yield data[start : start + PIECE_BYTES]

    def _manifest(self, wanted: int) -> Manifest | None:
        number, manifest = self._core.offer_for(OPERATOR) or (-1, None)
        if number > wanted:
            raise RequestRefused("under_way", "a later checkpoint or export has replaced the snapshot")
        return manifest if number == wanted else None

    def judge_states(self, domain: str, point: int, digests: Sequence[tuple[int, str]]) -> bool:
        """Act on the `digests` that the operator has collected at `point`. Its own is from `domain`."""
        self._server.touch()
        return self._core.scrub.judge(DomainId(domain), point, {server: text.encode() for server, text in digests})

    def recover(self, image: str = "") -> Status:
        """Begin to replace the domain, with `image` if that is given. Return the status from before."""
        before = self._source.status()
        self._require(self._core.recover(image))
        return before

    def resolve(self, sequence: int, action: str, accepts_loss: bool = False) -> Document:
        """Skip or retry the operation `sequence`, on which the domain keeps failing.

        Without `accepts_loss`, the skip waits until all servers have promised that they have no result (B1).
        """
        self._require(self._core.resolve(sequence, skip=action == "skip", accepts_loss=accepts_loss))
        return {"action": action}

    def explain(self, sequence: int) -> Explanation:
        """Return this server's result of the operation `sequence`."""
        if (found := self._core.explain(sequence)) is None:
            raise RequestRefused("unknown_sequence", f"sequence {sequence} has not been ordered, or is no longer kept")
        place = (found.slot, found.client, found.time_us)
        return Explanation(*place, found.outcome, found.reply_digest.hex(), found.may_be_answered)

    def _require(self, objection: str) -> None:
        """Raise the core's objection to an input, or else carry out its effects."""
        if objection:
            raise RequestRefused("no_effect", f"server {self._server.id} refuses: {objection}")
        self._server.touch()


def _request(data: bytes) -> Request:
    try:
        return msgspec.msgpack.decode(data, type=Request)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise RequestRefused("bad_request", f"the request is invalid: {error}") from error
