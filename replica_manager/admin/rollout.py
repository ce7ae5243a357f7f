"""Starts or halts an image roll-out, reports its progress, and waits for it to finish."""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from agreement.identifiers import MemberId
from images.errors import ImageError
from replica_manager.admin.cell_view import CellView, look_at_servers
from replica_manager.admin.commands import TIMEOUT_S, order
from replica_manager.admin.connections import connect, is_local
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import image_name
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, RequestRefused
from replica_manager.protocol.reasons import display_reason
from replica_manager.system.host_load import LoadTimer

POLL_S = 0.3


def images_to_roll(config: Config, wanted: str, servers: Sequence[int]) -> Mapping[int, str]:
    """Return the target image for each server, according to that server's catalog and approvals.

    Args:
        config: the cell's configuration.
        wanted: `NAME-DIGEST`, a digest, or a name, which selects its newest (approved) image. If empty, each server
            gets the image that the configuration names for it.
        servers: the servers to update; empty means all.

    Raises:
        ImageError: the image does not exist, or is not approved for one of the servers.
        ControlError: the same, on another host; or such a server cannot be asked.
    """
    chosen = [one for one in config.server if not servers or one.id in servers]
    return {one.id: _image_for(config, MemberId.server(one.id), wanted or one.image) for one in chosen}


def _image_for(config: Config, server: MemberId, wanted: str) -> str:
    if is_local(config, server):
        return image_name(config, server.number, wanted)
    try:
        with connect(config, server, TIMEOUT_S) as client:
            # The operator expects a name to mean the image just built here, so do not quietly roll out an older one.
            if not config.approval.public_key and (built := _image_here(config, server, wanted)):
                client.call("image", wanted=built)
            return str(client.call("image", wanted=wanted))
    except ControlError as error:
        if isinstance(error, RequestRefused) and error.code == "image_error":
            hint = f"`spare deploy` copies images from this machine. {error.hint}".rstrip()
            raise RequestRefused(error.code, f"server {server.number}: {error}", hint) from error
        if built := _image_here(config, server, wanted):
            return built  # the server is down or runs release 0.1.0
        raise


def _image_here(config: Config, server: MemberId, wanted: str) -> str:
    try:
        return image_name(config, server.number, wanted)
    except ImageError:
        return ""


def roll_and_wait(
    config: Config, images: Mapping[int, str], report: Callable[[str], None], limit_s: float, *, is_fixed: bool = True
) -> Mapping[str, Any]:
    """Roll out `images` and return the result, which is a row of `roll_outs` in the status.

    Raises:
        ControlTimeout: the roll-out did not finish in time. It continues in the cell.
        ControlUnavailable: no server responds.
        RequestRefused: the roll-out did not start; the error has the reason.
    """
    if config.cell.is_byzantine:
        from replica_manager.admin.byzantine.operations import roll

        return roll(config, images, report, limit_s)
    number = int(order(config, "roll", images={str(server): image for server, image in images.items()})["number"])
    report(f"roll-out {number} has started")
    return wait_for_end(config, number, report, limit_s, is_fixed=is_fixed)


def halt_and_wait(
    config: Config, reason: str, report: Callable[[str], None], limit_s: float, *, is_fixed: bool = True
) -> Mapping[str, Any]:
    """Halt the roll-out in progress, and wait until the previous images are restored.

    Raises:
        ControlTimeout, ControlUnavailable: as for `roll_and_wait`.
        RequestRefused: no roll-out is in progress.
    """
    number = int(order(config, "halt_roll", reason=reason)["number"])
    report(f"roll-out {number} is halted")
    return wait_for_end(config, number, report, limit_s, is_fixed=is_fixed)


def wait_for_end(
    config: Config, number: int, report: Callable[[str], None], limit_s: float, *, is_fixed: bool = True
) -> Mapping[str, Any]:
    """Wait until a roll-out has finished, and report its progress meanwhile.

    Unless `is_fixed` is set, progress restarts the timeout `limit_s`, and an overloaded host extends it.

    Raises:
        ControlTimeout: the roll-out did not finish in time. It continues in the cell.
    """
    timer = LoadTimer(limit_s, is_fixed=is_fixed)
    shown = ""
    while timer.left_s():
        view = look_at_servers(config)
        for answer in view.answers.values():
            ended = next((row for row in answer.get("roll_outs", ()) if int(row["number"]) == number), None)
            if ended is not None:
                return dict(ended)
        text = roll_out_text(view)
        if text and text != shown:
            report(text)
            shown = text
            timer.restart()
        time.sleep(POLL_S)
    raise ControlTimeout(
        f"roll-out {number} has not finished after {limit_s:g} s: {shown}", "the roll-out continues; see `spare status`"
    )


def roll_outs_of(config: Config) -> Sequence[Mapping[str, Any]] | None:
    """Return the current and past roll-outs, newest first, or None if no server responds."""
    newest = look_at_servers(config).newest
    if not newest:
        return None
    current = [newest["roll_out"]] if newest.get("roll_out") else []
    return [*current, *reversed(newest.get("roll_outs") or ())]


def roll_out_text(view: CellView) -> str:
    """Return one line that describes the roll-out in progress; empty if there is none.

    The status of the server whose domain is proving the image is preferred, because it has the vote count.
    """
    found = [answer["roll_out"] for answer in view.answers.values() if answer.get("roll_out")]
    if not found:
        return ""
    roll_out = next((one for one in found if one.get("votes") is not None), view.newest.get("roll_out") or found[0])
    votes = "" if roll_out.get("votes") is None else f", {roll_out['votes']} of {roll_out['votes_wanted']} votes"
    back = f"rolling back ({display_reason(roll_out['halted'])}); " if roll_out["halted"] else ""
    return f"{back}{roll_out['step']}{votes}"
