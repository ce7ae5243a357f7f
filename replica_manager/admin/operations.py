"""The operator's commands whose procedure depends on the mode: one interface, which two modules implement.

`trusted` lets one server order a command. `byzantine.operations` asks every server, and believes what `f + 1` confirm.
"""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Protocol

from agreement.identifiers import MemberId
from images.errors import ImageError
from replica_manager.admin import trusted
from replica_manager.admin.cell_view import ASK_TIMEOUT_S, CellView, look_at_servers
from replica_manager.admin.commands import TIMEOUT_S, Checkpoint, Confirm
from replica_manager.admin.connections import connect, is_local
from replica_manager.admin.fault_model import fault_model
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import image_name
from replica_manager.protocol.control_errors import ControlError, RequestRefused
from replica_manager.protocol.control_methods import Control, OutboxAction, Resolution
from replica_manager.protocol.control_results import Acknowledged
from replica_manager.protocol.health import SERVES, Kind
from replica_manager.protocol.image_sets import image_set
from replica_manager.protocol.restart_job import STOPPED
from replica_manager.protocol.status import EndedRecovery, RollOut
from replica_manager.records.processes import Reporter
lazy from replica_manager.admin.byzantine import operations

Result = Mapping[str, Any]
STOP_LIMIT_S, STOP_POLL_S = 60.0, 0.3
NO_GATEWAY_LIMIT_S = 3.0
"""Daemons run, and therefore stop, only while a gateway polls the cell."""


class Operations(Protocol):
    """What each mode does in its own way. Every command raises `ControlError` if it is refused or unanswered."""

    def explain(self, config: Config, sequence: int, timeout_s: float, /) -> dict[str, Any]:
        """See `explain_sequence`."""

    def latest_dispute(self, config: Config, timeout_s: float, /) -> int:
        """See `latest_dispute`."""

    def resolve_plan(self, action: str, what: str, /) -> list[str]:
        """Return the steps and risks of `resolve` for the requests that `what` names."""

    def resolve(self, config: Config, sequence: int, action: Resolution, /, *, accepts_loss: bool = False) -> Result:
        """Skip or retry a request. The result has the key `servers` if each of these was told by itself.

        A skip that could undo an acknowledged write is refused, unless `accepts_loss` is set.
        """

    def retire(self, config: Config, domain: str, reason: str, confirm: Confirm, report: Reporter, /) -> Result | None:
        """Replace a domain with a fresh one. Return None if the plan is not confirmed."""

    def accept_clocks(self, config: Config, servers: Iterable[int], /) -> float:
        """Have these servers trust their clocks. Return by how many seconds the service's time was set back."""

    def acknowledge(self, config: Config, server: int, /) -> Acknowledged:
        """Have a server forget its reports of lost writes."""

    def allow_writes(self, config: Config, /) -> bool:
        """Have the replicas forget the reports that they have counted. Return whether a vote confirms that."""

    def order_restart(self, config: Config, limit_s: float, /) -> int:
        """Order `RESTART_JOB` once, even in a pause. Return the HTTP status of the voted reply, or 0 without one."""

    def quota(self, config: Config, quota_bytes: int, /) -> Result:
        """Set the quota of a record store unless `quota_bytes` is 0, and return its usage."""

    def outbox(self, config: Config, action: OutboxAction, ids: Sequence[str], /) -> Result:
        """Have the replicas `list`, `retry` or `delete` items of the outbox, and return their voted reply."""

    def checkpoint(self, config: Config, timeout_s: float, /) -> Checkpoint:
        """See `take_checkpoint`."""

    def state_items(self, config: Config, server: int, report: Reporter, limit_s: float, /) -> Iterator[Result]:
        """Yield the agreed state as the items of the method `send_state`. `server` is asked first."""

    def recover(
        self, config: Config, report: Reporter, limit_s: float, /, *, is_resilient: bool, is_fixed: bool
    ) -> EndedRecovery:
        """See `recover_and_wait`."""

    def roll(
        self, config: Config, images: Mapping[int, str], report: Reporter, limit_s: float, /, *, is_fixed: bool
    ) -> RollOut:
        """See `roll_and_wait`."""


def operations_of(config: Config) -> Operations:
    """Return the implementation for a cell."""
    if not fault_model(config.cell).liars_max:
        return trusted
    return operations


def explain_sequence(config: Config, sequence: int, timeout_s: float) -> dict[str, Any]:
    """Return what the servers know about `sequence`, including each domain's vote.

    Raises:
        RequestRefused: no server knows the sequence number; it is too old or has not been reached.
        ControlUnavailable: no server responds.
    """
    return operations_of(config).explain(config, sequence, timeout_s)


def has_differing_votes(found: Mapping[str, Any]) -> bool:
    """Return whether a result of `explain_sequence` describes a dispute."""
    cast = (vote for vote in found.get("votes", ()) if vote.get("verdict") != "abstains")
    return len({vote.get("digest") for vote in cast} - {None}) > 1


def latest_dispute(config: Config, timeout_s: float) -> int:
    """Return the highest sequence number that a running server knows to be disputed.

    Raises:
        ControlError: there is none, or no server responds.
    """
    return operations_of(config).latest_dispute(config, timeout_s)


def take_checkpoint(config: Config, timeout_s: float) -> Checkpoint:
    """Make every domain take a snapshot at the same agreed position, and return the digests.

    Raises:
        ControlTimeout: a domain did not send its snapshot in time.
        ControlUnavailable: no server responds.
        RequestRefused: the cell cannot take a checkpoint now, for example because it is still starting.
    """
    return operations_of(config).checkpoint(config, timeout_s)


def prepare_stop(config: Config, report: Reporter, *, is_paused: bool = False) -> int:
    """Stop the daemons gracefully, and have the replicas report unsaved work (Z5). A failure is only a warning.

    The daemons start again after 3 s, unless the cell is paused or stopped by then. They cannot stop in a pause, so
    with `is_paused` the job is ordered only once.

    Returns:
        The last result of `Operations.order_restart`, which is 202 if a daemon still runs. It is 0 if the service does
        not ask for the job, or if the cell neither serves nor `is_paused`.
    """
    try:
        view = look_at_servers(config) if is_paused else _await_kept_server(config, report)
    except ControlError, OSError:
        return 0
    claims = sum(answer.plans_restarts for answer in view.answers.values())
    if claims <= fault_model(config.cell).liars_max or not (is_paused or view.state in SERVES):
        return 0
    if not is_paused:
        report("stopping any daemons, and checking for unsaved work")
    lacks_gateway = _is_reported(view, Kind.NO_GATEWAY)
    began_s, patience_s = time.monotonic(), 0 if is_paused else NO_GATEWAY_LIMIT_S if lacks_gateway else STOP_LIMIT_S
    status, problem = 0, ""
    try:
        while True:
            limit_s = max(began_s + STOP_LIMIT_S - time.monotonic(), ASK_TIMEOUT_S)
            status = operations_of(config).order_restart(config, limit_s)
            if status in STOPPED or time.monotonic() >= began_s + patience_s:
                break
            time.sleep(STOP_POLL_S)
        view = look_at_servers(config)
    except (ControlError, OSError) as error:
        problem = f" ({error})"
    if status == HTTPStatus.ACCEPTED:
        cause = ", because no gateway polls the cell" * lacks_gateway
        report(f"warning: a daemon has not stopped{cause}{problem}; it may lose the job in hand")
    elif status == HTTPStatus.CONFLICT:
        report("warning: a daemon has ended as in a crash, and may have lost a job; see `spare events`")
    elif status != HTTPStatus.OK:
        report(f"warning: the service is not ready to stop{problem}; a job in hand or unsaved work may be lost")
    if _is_reported(view, Kind.WRITES_LOST):
        report("warning: acknowledged writes may be lost; see `spare events -k unsaved_work -k stray_change`")
    return status


def _await_kept_server(config: Config, report: Reporter) -> CellView:
    """Look at the cell once its kept server, if it has one, has ended a slow request, stop or start."""
    deadline_s = time.monotonic() + STOP_LIMIT_S
    while True:
        view = look_at_servers(config)
        is_kept = any(answer.keeps_server for answer in view.answers.values())
        if not is_kept or view.state in SERVES or _is_reported(view, Kind.INTAKE_PAUSED):
            return view
        if time.monotonic() >= deadline_s or not (
            view.state == "starting" or _is_reported(view, Kind.REQUESTS_STALLED)
        ):
            report("warning: the cell does not serve, so its kept server loses what it has only in memory")
            return view
        time.sleep(STOP_POLL_S)


def _is_reported(view: CellView, kind: Kind) -> bool:
    return any(answer.has_condition(kind) for answer in view.answers.values())


def recover_and_wait(
    config: Config, *, is_resilient: bool, report: Reporter, limit_s: float, is_fixed: bool = True
) -> Result:
    """Make the cell replace its domains. The result is the JSON form of an `EndedRecovery`.

    Unless `is_fixed` is set, progress restarts the timeout `limit_s`, and an overloaded host extends it. With `pbft`
    and `rebft`, it applies to each server, and `number` is 0.

    Raises:
        ControlTimeout: the recovery did not finish in time. It continues in the cell.
        ControlUnavailable: no server responds.
        RequestRefused: another recovery is in progress.
    """
    return operations_of(config).recover(config, report, limit_s, is_resilient=is_resilient, is_fixed=is_fixed).document


def roll_and_wait(
    config: Config, images: Mapping[int, str], report: Reporter, limit_s: float, *, is_fixed: bool = True
) -> Result:
    """Roll out `images` and return the result, which is the JSON form of a `RollOut`.

    Raises:
        ControlTimeout: the roll-out did not finish in time. It continues in the cell.
        ControlUnavailable: no server responds.
        RequestRefused: the roll-out did not start; the error has the reason.
    """
    return operations_of(config).roll(config, images, report, limit_s, is_fixed=is_fixed).document


def images_to_roll(config: Config, wanted: str, servers: Sequence[int]) -> Mapping[int, str]:
    """Return the target image set for each server, according to that server's catalog and approvals.

    Args:
        wanted: `NAME-DIGEST`, a digest, or a name, which selects its newest (approved) image. If empty, each server
            gets the image that the configuration names for it.
        servers: the servers to update; empty means all.

    Raises:
        ImageError: the image does not exist, or is not approved for one of the servers.
        ControlError: the same, on another host; or such a server cannot be asked.
    """
    chosen = [server for server in config.server if not servers or server.id in servers]
    names = {server.id: (wanted,) if wanted else server.images or ("",) for server in chosen}
    return {
        server: image_set(_image_for(config, MemberId.server(server), name) for name in own)
        for server, own in names.items()
    }


def _image_for(config: Config, server: MemberId, wanted: str) -> str:
    if is_local(config, server):
        return image_name(config, server.number, wanted)
    try:
        with connect(config, server, TIMEOUT_S) as client:
            # The operator expects a name to mean the image just built here, so do not quietly roll out an older one.
            if not config.approval.public_key and (built := _image_here(config, server, wanted)):
                client.call(Control.image(wanted=built))
            return client.call(Control.image(wanted=wanted))
    except ControlError as error:
        if isinstance(error, RequestRefused) and error.code == "image_error":
            hint = f"`spare deploy` copies images from this machine. {error.hint}".rstrip()
            raise RequestRefused(error.code, f"server {server.number}: {error}", hint) from error
        if built := _image_here(config, server, wanted):
            return built  # the server is down
        raise


def _image_here(config: Config, server: MemberId, wanted: str) -> str:
    try:
        return image_name(config, server.number, wanted)
    except ImageError:
        return ""
