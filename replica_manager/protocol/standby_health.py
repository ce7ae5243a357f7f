"""Judges a standby from what its primary's servers know. Alarms, metrics and `spare status` all use this. Pure."""

from replica_manager.protocol.following import StandbyStatus
from replica_manager.protocol.health import span_text

STATES = ("following", "lagging", "silent", "creating", "refused", "taken_over")
"""If several apply, the last one counts."""


def state_of(standby: StandbyStatus, lag_alarm_s: float) -> str:
    """Return one of `STATES`."""
    if standby.is_retired:
        return "taken_over"
    if standby.refusal:
        return "refused"
    if standby.is_creating:
        return "creating"
    if standby.report_age_s >= lag_alarm_s:
        return "silent"
    return "lagging" if standby.lag_s >= lag_alarm_s or standby.problem else "following"


def describe(standby: StandbyStatus, state: str) -> str:
    """Return a sentence about a standby in this state."""
    name, lag = f"standby {standby.name}", f"is {_span(standby.lag_s)} behind" if standby.lag_s else "is up to date"
    if not standby.lag_s and not standby.is_checked:
        lag = "has not been compared with this cell since its start"
    elif not standby.lag_s and standby.behind > 0:
        lag = f"is {standby.behind} request{'s' * (standby.behind > 1)} behind"
    elif not standby.lag_s and standby.problem:
        lag = "was up to date when it was last reached"
    match state:
        case "taken_over":
            return f"{name} takes this cell's place, and this cell refuses clients"
        case "refused":
            return f"{name} gets no more updates ({standby.refusal}): {standby.problem}"
        case "creating":
            return f"{name} is being created, and does not protect this cell yet"
        case "silent":
            return f"{name} {lag}; its follower has not reported for {_span(standby.report_age_s)}"
        case _:
            return f"{name} {lag}" + f"; its follower cannot copy: {standby.problem}" * bool(standby.problem)


def _span(span_s: float) -> str:
    return span_text(round(span_s * 1e6))
