"""Orders a roll-out of images, tells its progress, and waits for its end."""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from replica_manager.admin.cell_view import CellView, look
from replica_manager.admin.commands import order
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import image_name
from replica_manager.protocol.control_errors import ControlTimeout
from replica_manager.system.host_load import LoadTimer

POLL_S = 0.3


def images_to_roll(config: Config, wanted: str, servers: Sequence[int]) -> Mapping[int, str]:
    """Return the image that each server is to change to, from the catalog and the approvals of this machine.

    Args:
        config: of the cell.
        wanted: a name (its newest image, or newest approved one), `NAME-DIGEST`, or a digest; empty: what the
            configuration names for each server.
        servers: which of them; empty: all.

    Raises:
        ImageError: there is none, or it is not approved for one of these servers.
    """
    chosen = [one for one in config.server if not servers or one.id in servers]
    return {one.id: image_name(config, one.id, wanted or one.image) for one in chosen}


def roll_and_wait(
    config: Config, images: Mapping[int, str], report: Callable[[str], None], limit_s: float, *, is_fixed: bool = True
) -> Mapping[str, Any]:
    """Have the cell change to other images; return what came of it, as a row of `roll_outs` of the status.

    Raises:
        ControlTimeout: it has not ended in time; it goes on.
        ControlUnavailable: no server answers.
        RequestRefused: it was not begun, and why.
    """
    number = int(order(config, "roll", images={str(server): image for server, image in images.items()})["number"])
    report(f"roll-out {number} has begun")
    return wait_for_end(config, number, report, limit_s, is_fixed=is_fixed)


def halt_and_wait(
    config: Config, reason: str, report: Callable[[str], None], limit_s: float, *, is_fixed: bool = True
) -> Mapping[str, Any]:
    """Halt the roll-out that is under way, and wait until the former images are back.

    Raises:
        ControlTimeout, ControlUnavailable: as for `roll_and_wait`.
        RequestRefused: none is under way.
    """
    number = int(order(config, "halt_roll", reason=reason)["number"])
    report(f"roll-out {number} is halted")
    return wait_for_end(config, number, report, limit_s, is_fixed=is_fixed)


def wait_for_end(
    config: Config, number: int, report: Callable[[str], None], limit_s: float, *, is_fixed: bool = True
) -> Mapping[str, Any]:
    """Wait until a roll-out has ended, and tell what it does.

    Unless `is_fixed`, progress restarts `limit_s`, and an overloaded host extends it.

    Raises:
        ControlTimeout: it has not ended in time; it goes on.
    """
    timer = LoadTimer(limit_s, is_fixed=is_fixed)
    shown = ""
    while timer.left_s():
        view = look(config)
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
    raise ControlTimeout(f"roll-out {number} has not ended after {limit_s:g} s: {shown}", "see spare status")


def roll_outs_of(config: Config) -> Sequence[Mapping[str, Any]] | None:
    """Return the roll-outs that the cell remembers, the newest first, with one under way; None: nobody answers."""
    newest = look(config).newest
    if not newest:
        return None
    current = [newest["roll_out"]] if newest.get("roll_out") else []
    return [*current, *reversed(newest.get("roll_outs") or ())]


def roll_out_text(view: CellView) -> str:
    """Return how far the roll-out that is under way is, in a line; empty: none is.

    The server whose domain proves the image knows best.
    """
    found = [answer["roll_out"] for answer in view.answers.values() if answer.get("roll_out")]
    if not found:
        return ""
    roll_out = next((one for one in found if one.get("votes") is not None), view.newest.get("roll_out") or found[0])
    votes = "" if roll_out.get("votes") is None else f", {roll_out['votes']} of {roll_out['votes_wanted']} votes"
    back = f"goes back ({roll_out['halted']}); " if roll_out["halted"] else ""
    return f"{back}{roll_out['step']}{votes}"
