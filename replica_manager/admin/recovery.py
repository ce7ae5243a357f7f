"""Starts a proactive recovery, reports its progress, and waits for it to finish."""

import re
import time
from collections.abc import Callable, Mapping
from typing import Any

from replica_manager.admin.cell_view import CellView, look_at_servers
from replica_manager.admin.commands import order
from replica_manager.admin.wording import step_text
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlTimeout
from replica_manager.protocol.reasons import display_reason
from replica_manager.system.host_load import LoadTimer

POLL_S = 0.3
PARTS_REPORT_S = 10.0
"""Progress that differs only in the number of parts is reported at this interval."""
_STAGES = {"booting": "booting new domains", "filling": "transferring the state", "switching": "switching over"}
_PART_COUNTS = re.compile(r"\d+ of \d+ parts")


def recover_and_wait(
    config: Config, *, is_resilient: bool, report: Callable[[str], None], limit_s: float, is_fixed: bool = True
) -> Mapping[str, Any]:
    """Make the cell replace its domains. The result has the keys `number`, `recovery`, `renewed` and `given_up`.

    Unless `is_fixed` is set, progress restarts the timeout `limit_s`, and an overloaded host extends it. With `pbft`
    and `rebft`, it applies to each server, and `number` is 0.

    Raises:
        ControlTimeout: the recovery did not finish in time. It continues in the cell.
        ControlUnavailable: no server responds.
        RequestRefused: another recovery is in progress.
    """
    if config.cell.is_byzantine:
        from replica_manager.admin.byzantine.operations import recover

        return recover(config, report, limit_s, is_resilient=is_resilient)
    number = int(order(config, "recover", kind="resilient" if is_resilient else "lightweight")["number"])
    report(f"recovery {number} has started")
    timer = LoadTimer(limit_s, is_fixed=is_fixed)
    latest, shown_s = "", 0.0
    while timer.left_s():
        view = look_at_servers(config)
        for answer in view.answers.values():
            last = answer.get("last_recovery")
            if last and int(last["number"]) == number:
                return dict(last)
        text = recovery_text(merged_recovery(view))
        if text and text != latest:
            is_same_step = _PART_COUNTS.sub("", text) == _PART_COUNTS.sub("", latest)
            if not is_same_step or time.monotonic() - shown_s >= PARTS_REPORT_S:
                report(text)
                shown_s = time.monotonic()
            latest = text
            timer.restart()
        time.sleep(POLL_S)
    raise ControlTimeout(
        f"recovery {number} has not finished after {limit_s:g} s: {latest}",
        "the recovery continues; see `spare status`",
    )


def merged_recovery(view: CellView) -> Mapping[str, Any] | None:
    """Return the recovery in progress, or None. Each server's step comes from that server's own status."""
    recovery = view.newest.get("recovery")
    if not recovery:
        return None
    own = {
        row["server"]: row
        for server, answer in view.answers.items()
        for row in (answer.get("recovery") or {}).get("servers", ())
        if row["server"] == server
    }
    return {**recovery, "servers": [own.get(row["server"], row) for row in recovery["servers"]]}


def recovery_text(recovery: Mapping[str, Any] | None) -> str:
    """Return one line that describes the progress of a recovery; empty if there is none."""
    if not recovery:
        return ""
    steps = [step_text(row["server"], row["next"], row["step"]) for row in recovery["servers"]]
    done = [f"server {server} is renewed" for server in recovery["renewed"]]
    left = [f"server {server} is skipped: {display_reason(why)}" for server, why in recovery["given_up"].items()]
    return f"{_STAGES.get(recovery['stage'], recovery['stage'])}: " + "; ".join((*steps, *done, *left))
