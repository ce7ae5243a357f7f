"""The values that a server and an operator's command exchange about a drill."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

DrillKind = Literal["lie", "hang", "crash"]
DrillOutcome = Literal["", "restored", "cancelled", "timed_out"]
"""Empty while the drill runs. `restored`: the domain was replaced, and the cell has its full redundancy again."""
WAIT_S = 60.0
WAIT_S_MAX = 3600.0


class DrillOrder(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The parameters of the control methods `drill_check`, `drill` and `drill_begin`."""

    id: Annotated[str, Meta(pattern=r"^[0-9a-f]{8}\Z")]
    """Chosen at random by the operator's command."""
    kind: DrillKind
    domain: Annotated[str, Meta(pattern=r"^s[0-9]{1,3}\.g[0-9]{1,18}\Z")]
    wait_s: Annotated[float, Meta(gt=0, le=WAIT_S_MAX)] = WAIT_S
    """How long the drill waits for a request, without which a lie or a hang cannot show."""


class ClientFigures(msgspec.Struct):
    """What became of the requests of one period, measured from their arrival at a server to its response."""

    answered: int = 0
    failed: int = 0
    """Ended without a reply: skipped, void, disputed, lost or undecided."""
    refused: int = 0
    """Not executed because the server was unavailable. The proxy retries these."""
    total_ms: float = 0.0
    """The sum of the response times of the answered requests."""
    slowest_ms: float = 0.0
    """Includes requests that are still waiting."""


class DrillState(msgspec.Struct):
    """One server's view of a drill, as its status shows it. Times count from the fault, on that server's clock."""

    id: str
    kind: DrillKind
    domain: str
    before: ClientFigures
    """This server's clients from the reservation until the drill began."""
    during: ClientFigures
    outcome: DrillOutcome = ""
    disturbance: str = ""
    """What else went wrong while the drill ran, or why it ended early."""

    # Only the server that hosts the domain sets the remaining fields.
    is_injected: bool = False
    sequence: int | None = None
    """The request whose reply was falsified."""
    is_outvoted: bool = False
    """Whether that request is stable with another result than the falsified one."""
    detected_ms: float | None = None
    """When the server first noticed differing votes, a late vote, or the end of the domain."""
    isolated_ms: float | None = None
    """When the cell had identified the domain as the cause."""
    verdict: str = ""
    """The reason that the cell recorded for this."""
    restored_ms: float | None = None
    assistance: str = ""
    """What the drill did to get the domain replaced, in a cell that is configured to put that off."""
    probes: int = 0
    """Requests that the drill sent itself since it began, because no client did. They count in `during`."""
