"""The state of a proactive recovery, which replaces the oldest domain of each server with a fresh one.

A recovery has three stages:

1. Each server in turn boots a fresh domain, its *next generation*.
2. All next generations load the snapshot from one position, except the clones of a clean disk.
3. On one server after another, the passive replica becomes active, the next generation becomes passive, and the
   previously active domain is retired.

If a stage fails on one server, the recovery continues on the others.

Source: SPARE §4.5.
"""

from dataclasses import astuple, dataclass, field

from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import DOMAIN_ENDED, SUCCESSOR_ENDED
from replica_manager.protocol.roles import Role

LIGHTWEIGHT = "lightweight"
"""Only passive replicas send snapshots, so no client has to wait."""
RESILIENT = "resilient"
"""Active replicas send snapshots too, which compares the executed state with the state built from voted updates."""
BOOTS_MAX = 3
"""How many next generations a server may boot before the recovery continues without it."""


@dataclass(slots=True)
class Renewal:
    """One server's progress in a recovery."""

    server: int
    fresh: str = ""
    """Its next generation; empty if none has booted."""
    boots: int = 0
    """How many next generations it has booted so far."""
    is_filled: bool = False
    old: str = ""
    """The active domain to retire; empty if not yet chosen."""
    successor: str = ""
    """The domain that has become active in place of `old`."""
    switched_at: int = 0
    """Position of the `Switch`; 0 if there is none yet."""

    @property
    def is_leaving(self) -> bool:
        """Whether the only remaining step is to retire the old domain."""
        return bool(self.old)


@dataclass(slots=True)
class Recovery:
    """A recovery in progress."""

    number: int
    kind: str
    token: int
    """Chosen by the requester; 0 if the recovery started automatically."""
    began_at: int
    point: int = 0
    """Position of the snapshot that the next generations load; 0 if it has not been ordered yet."""
    renewals: list[Renewal] = field(default_factory=list)
    """The servers that have not finished, ascending."""
    renewed: list[int] = field(default_factory=list)
    """The servers that have finished."""
    given_up: list[tuple[int, str]] = field(default_factory=list)
    """The servers that were left out, each with the reason."""
    place: Role | None = None
    """For a roll-out step: the role of the domain to replace. None for an ordinary recovery."""
    image: str = ""
    """For a roll-out step: the image that the fresh domain boots."""

    def of_server(self, server: int) -> Renewal | None:
        """Return a server's renewal, unless it has finished or was left out."""
        return next((renewal for renewal in self.renewals if renewal.server == server), None)

    @property
    def leaving(self) -> tuple[DomainId, ...]:
        """The active domains that will be retired as soon as their successors have caught up."""
        return tuple(DomainId(renewal.old) for renewal in self.renewals if renewal.old)

    def of_fresh(self, domain: str) -> Renewal | None:
        """Return the renewal whose next generation is `domain`."""
        return next((renewal for renewal in self.renewals if renewal.fresh == domain), None)

    @property
    def turn(self) -> int | None:
        """The server that boots its next generation now. Servers take turns, because boots slow each other down."""
        return next((one.server for one in self.renewals if not one.fresh), None) if not self.point else None

    @property
    def is_booted(self) -> bool:
        """Whether every next generation has booted."""
        return all(renewal.fresh for renewal in self.renewals)

    @property
    def fresh(self) -> tuple[DomainId, ...]:
        """The next generations that have not loaded the snapshot yet."""
        return tuple(DomainId(renewal.fresh) for renewal in self.renewals if renewal.fresh and not renewal.is_filled)

    @property
    def stage(self) -> str:
        """The current stage, for status output."""
        if all(renewal.is_filled for renewal in self.renewals):
            return "switching"
        return "filling" if self.point else "booting"

    def skip_server(self, renewal: Renewal, reason: str) -> None:
        """Continue the recovery without a server."""
        self.renewals.remove(renewal)
        self.given_up.append((renewal.server, reason))

    def finish(self, renewal: Renewal) -> None:
        """Record that a server has finished."""
        self.renewals.remove(renewal)
        self.renewed.append(renewal.server)


class Recoveries:
    """The current recovery, and the history that determines the next one."""

    def __init__(self) -> None:
        self.current: Recovery | None = None
        self.begun_count = 0
        self.debt = 0
        """How many consecutive recoveries did not renew every server."""
        self.since_resilient = 0
        """How many complete recoveries there have been since the last complete resilient one."""
        self.owes_comparison = False
        """Whether a roll-out has ended since then. If so, the next recovery is resilient."""

    def begin(self, kind: str, token: int, servers: tuple[int, ...], position: int) -> Recovery:
        """Start the next recovery on `servers`."""
        self.begun_count += 1
        renewals = [Renewal(server) for server in servers]
        self.current = Recovery(self.begun_count, kind, token, position, renewals=renewals)
        return self.current

    def begin_step(self, server: int, place: Role, image: str, position: int) -> Recovery:
        """Start a roll-out step: a resilient recovery that replaces one domain on one server."""
        step = self.begin(RESILIENT, 0, (server,), position)
        step.place, step.image = place, image
        return step

    def note_gone(self, domain: DomainId) -> None:
        """Update the current recovery after a domain was retired, for whatever reason."""
        current = self.current
        if current is None:
            return
        for renewal in list(current.renewals):
            if domain == renewal.old:
                current.finish(renewal)
            elif domain == renewal.successor:
                current.skip_server(renewal, SUCCESSOR_ENDED.format(domain=domain))
            elif domain == renewal.fresh:
                self._note_fresh_gone(current, renewal)

    @staticmethod
    def _note_fresh_gone(current: Recovery, renewal: Renewal) -> None:
        if renewal.is_leaving:
            return  # it was already passive, so an ordinary repair replaces it
        if current.point or current.place or renewal.boots >= BOOTS_MAX:
            current.skip_server(renewal, DOMAIN_ENDED.format(domain=renewal.fresh))
        else:
            renewal.fresh, renewal.is_filled = "", False

    def note_left(self, server: int) -> None:
        """Remove a server that has left from the recovery, without counting it as skipped."""
        renewal = None if self.current is None else self.current.of_server(server)
        if self.current is not None and renewal is not None:
            self.current.renewals.remove(renewal)

    def abort(self, reason: str) -> None:
        """Continue without the servers that delay the recovery.

        These are the servers whose next generation has not booted. If there are none, they are those whose next
        generation has no state.
        """
        current = self.current
        if current is None:
            return
        unbooted = [] if current.point else [one for one in current.renewals if not one.fresh]
        for renewal in unbooted or [one for one in current.renewals if not one.is_filled]:
            current.skip_server(renewal, reason)

    def interrupt(self, reason: str) -> None:
        """Handle a cell restart, which discards all fresh domains. The recovery or roll-out step is repeated later."""
        if self.current is not None and self.current.place:
            self.current.renewals.clear()
        else:
            self.abort(reason)

    def maybe_end(self) -> Recovery | None:
        """End the current recovery and return it, if no server is left in it."""
        current = self.current
        if current is None or current.renewals:
            return None
        self.current = None
        if current.place:
            return current
        self.debt = self.debt + 1 if current.given_up else 0
        if not current.given_up:
            self.since_resilient = 0 if current.kind == RESILIENT else self.since_resilient + 1
            self.owes_comparison = self.owes_comparison and current.kind != RESILIENT
        return current

    # -- encoding ----------------------------------------------------------------------------------------------

    def rows(self) -> list[object]:
        """Return the content in a canonical order."""
        return [self._current_row(), self.begun_count, self.debt, self.since_resilient, self.owes_comparison]

    def _current_row(self) -> list[object] | None:
        current = self.current
        if current is None:
            return None
        renewals = [list(astuple(renewal)) for renewal in current.renewals]
        step = ["" if current.place is None else current.place.value, current.image]
        return [
            current.number,
            current.kind,
            current.token,
            current.began_at,
            current.point,
            renewals,
            current.renewed,
            current.given_up,
            *step,
        ]

    @classmethod
    def of_rows(cls, rows: list[object]) -> Recoveries:
        """Decode the result of `rows`."""
        current, begun_count, debt, since_resilient, owes_comparison = rows
        assert isinstance(begun_count, int)
        assert isinstance(debt, int)
        assert isinstance(since_resilient, int)
        assert isinstance(owes_comparison, bool)
        recoveries = cls()
        recoveries.owes_comparison = owes_comparison
        recoveries.begun_count, recoveries.debt, recoveries.since_resilient = begun_count, debt, since_resilient
        if isinstance(current, list):
            number, kind, token, began_at, point, renewals, renewed, given_up, place, image = current
            recoveries.current = Recovery(
                number, kind, token, began_at, point, [Renewal(*row) for row in renewals], list(renewed)
            )
            recoveries.current.given_up = [(server, reason) for server, reason in given_up]
            recoveries.current.place, recoveries.current.image = Role(place) if place else None, image
        return recoveries
