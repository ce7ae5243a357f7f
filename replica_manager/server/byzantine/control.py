"""The endpoints for operators: the control socket, the management port and the HTTP health endpoint.

These methods affect only this server. Whatever changes the cell is a request that the operator has signed.
"""

import contextlib
from collections.abc import AsyncIterator, Mapping
from typing import Any, Literal, TypeVar, cast

import msgspec
from msgspec.structs import replace

from agreement.identifiers import MemberId
from agreement.pbft.membership import OPERATOR, Copied, Number
from agreement.pbft.messages import Reconfigure, Request
from replica_manager.byzantine import reports
from replica_manager.byzantine.halting import Standing
from replica_manager.byzantine.messages import Manifest
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import SigningFileError
from replica_manager.protocol.addresses import parse_address
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.health import span_text
from replica_manager.protocol.identifiers import DomainId
from replica_manager.server.byzantine.shell import ByzantineServer
from replica_manager.server.byzantine.status import LOOK_S, StatusSource
from replica_manager.server.control.control_socket import Handler, checked_parameters
from replica_manager.server.control.event_stream import events_handler, read_log_handler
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

PIECE_BYTES = 1024 * 1024
ValueT = TypeVar("ValueT")
Parameters = Mapping[str, Any]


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

    def status() -> dict[str, Any]:
        return source.status() | scrubs.report()

    handlers: dict[str, Handler] = {
        **{name: getattr(methods, name) for name in Methods.NAMES},
        **image_handlers(config, server.id),
        **server.pause.handlers(),
        **scrubs.handlers(),
        "status": lambda _: status(),
        "events": events_handler(server.events),
        "read_log": read_log_handler(CellPaths.of(config), own),
        **source.backups.handlers(lambda: source.health.takes_commands),
        "reload": reloader.reload,
        "acknowledge": server.service_watch.acknowledge,
        "set_aside": server.booting.list_all,
        "prune": server.booting.prune,
    }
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
    if address := next(one.admin_address for one in config.server if one.id == server.id):
        bound = listening_address(config, MemberId.server(server.id), parse_address(address))
        await serve_health(bound.text, status, server.events.report, stack)


class Methods:
    """The control methods that differ from those of a SPARE server."""

    NAMES = (
        "accept_clock",
        "copied",
        "explain",
        "handover",
        "judge_states",
        "new_key",
        "offer",
        "part",
        "recover",
        "resolve",
        "result",
        "stop",
        "submit",
        "standing",
        "take_unordered",
    )

    def __init__(self, server: ByzantineServer, source: StatusSource, lifecycle: Lifecycle) -> None:
        self._server, self._core, self._source, self._lifecycle = server, server.core, source, lifecycle

    def disconnect(self, member: MemberId, _reason: object, detail: str) -> None:
        """Close the link to a server, and refuse it for a while."""
        self._server.links.shut_out(str(member), detail)

    def stop(self, parameters: Parameters) -> dict[str, Any]:
        """Shut the process down cleanly."""
        self._lifecycle.stop(str(parameters.get("reason", "the operator requested it")))
        return {"stopping": True}

    def accept_clock(self, _parameters: Parameters) -> dict[str, Any]:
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

    def handover(self, parameters: Parameters) -> bytes:
        """Return the encoded handover that has ended `epoch`; empty if there is none.

        It has the operator's signature only if `signed` is set, because release 0.2.0 cannot decode that.
        """
        if (handover := self._core.handover(_number(parameters, "epoch"))) is None:
            return b""
        return msgspec.msgpack.encode(handover if parameters.get("signed") else handover.unsigned)

    async def new_key(self, _parameters: Parameters) -> bytes:
        """Return the public half of a key that this server uses as soon as an epoch names it."""
        try:
            return await self._server.keys.create()
        except (SigningFileError, OSError) as error:
            raise RequestRefused("failed", f"server {self._server.id} cannot store a key: {error}") from error

    def submit(self, parameters: Parameters) -> dict[str, Any]:
        """Have the encoded `request` ordered. A new membership comes without its retired keys."""
        request = _request(parameters)
        if isinstance(request.command, Reconfigure):
            new = request.command.membership
            retired = self._core.membership.retired_in(new)
            request = replace(request, command=Reconfigure(replace(new, retired=retired)))
        self._require(self._core.submit(request, monotonic_ms()))
        return {"submitted": True}

    def copied(self, _parameters: Parameters) -> Copied | None:
        """Say how far this server of a standby has copied its primary."""
        return self._core.status().copied

    def standing(self, _parameters: Parameters) -> Standing:
        """Say where this server is, for the backup of a halted cell."""
        return self._core.standing()

    def take_unordered(self, parameters: Parameters) -> dict[str, Any]:
        """Take a snapshot at `slot` for the operator's encoded `request`, without ordering it."""
        self._require(self._core.take_unordered(_request(parameters), _number(parameters, "slot")))
        return {"taking": True}

    def result(self, parameters: Parameters) -> tuple[int, bytes] | None:
        """Return the outcome and reply of the `request` with this digest; None unless this server has executed it."""
        found = self._core.first_result(_parameter(parameters, "request", bytes))
        return None if found is None or found.reply is None else (found.outcome.value, bytes(found.reply))

    def offer(self, parameters: Parameters) -> reports.Offer | None:
        """Describe the snapshot for the operator's request `number`; None until it is complete."""
        status = self._core.status()
        if not status.has_state:
            raise RequestRefused("not_ready", "it lacks the service's state")
        if self._core.has_declined(_number(parameters, "number")):
            raise RequestRefused("damaged", "its domain has a damaged disk, and is not compared")
        if (manifest := self._manifest(parameters)) is None:
            return None
        domain = min(status.domains, key=lambda one: one.role == "starting").domain
        facts = (manifest.content_digest.hex(), manifest.digest.hex(), manifest.state_format)
        return reports.Offer(domain, self._server.service[: reports.TEXT_LENGTH_MAX], manifest.sequence + 1, *facts)

    async def part(self, parameters: Parameters) -> AsyncIterator[bytes]:
        """Yield the part `index` of that snapshot in pieces; without an index, its encoded manifest."""
        data, manifest = None, self._manifest(parameters)
        if manifest is not None and parameters.get("index") is None:
            data = msgspec.msgpack.encode(manifest)
        elif manifest is not None:
            data = self._core.read_part(OPERATOR, _number(parameters, "index"))
        if data is None:
            raise RequestRefused("export_failed", "it does not have that part of the snapshot")
        for start in range(0, len(data), PIECE_BYTES):
            yield data[start : start + PIECE_BYTES]

    def _manifest(self, parameters: Parameters) -> Manifest | None:
        wanted, (number, manifest) = _number(parameters, "number"), self._core.offer_for(OPERATOR) or (-1, None)
        if number > wanted:
            raise RequestRefused("under_way", "a later checkpoint or export has replaced the snapshot")
        return manifest if number == wanted else None

    def judge_states(self, parameters: Parameters) -> bool:
        """Act on the `digests` that the operator has collected at `point`. Its own is from `domain`."""
        digests = {server: text.encode() for server, text in _parameter(parameters, "digests", list[tuple[int, str]])}
        domain = DomainId(_parameter(parameters, "domain", str))
        self._server.touch()
        return self._core.scrub.judge(domain, _number(parameters, "point"), digests)

    def recover(self, parameters: Parameters) -> dict[str, Any]:
        """Begin to replace the domain, with `image` if that is given. Return the status from before."""
        before = self._source.status()
        self._require(self._core.recover(_parameter({"image": "", **parameters}, "image", str)))
        return before

    def resolve(self, parameters: Parameters) -> dict[str, Any]:
        """Skip or retry the operation `sequence`, on which the domain keeps failing."""
        action = _parameter(parameters, "action", cast(type[str], Literal["skip", "retry"]))
        self._require(self._core.resolve(_number(parameters, "sequence"), skip=action == "skip"))
        return {"action": action}

    def explain(self, parameters: Parameters) -> reports.Explanation:
        """Return this server's result of the operation `sequence`."""
        sequence = _number(parameters, "sequence")
        if (found := self._core.explain(sequence)) is None:
            raise RequestRefused("unknown_sequence", f"sequence {sequence} has not been ordered, or is no longer kept")
        return reports.Explanation(found.slot, found.client, found.time_us, found.outcome, found.reply_digest.hex())

    def _require(self, objection: str) -> None:
        """Raise the core's objection to an input, or else carry out its effects."""
        if objection:
            raise RequestRefused("no_effect", f"server {self._server.id} refuses: {objection}")
        self._server.touch()


def _parameter(parameters: Parameters, name: str, kind: type[ValueT]) -> ValueT:
    return checked_parameters(parameters.get(name), kind, f"the parameter {name} is invalid")


def _request(parameters: Parameters) -> Request:
    try:
        return msgspec.msgpack.decode(_parameter(parameters, "request", bytes), type=Request)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise RequestRefused("bad_request", f"the request is invalid: {error}") from error


def _number(parameters: Parameters, name: str) -> int:
    return _parameter(parameters, name, Number)
