"""Requests that kill the domains which execute them.

If more than `f'` domains stopped at the same number, the bound is exceeded: no further domain is fed it, so that the
rest keep their state, until an operator decides.  Two that were active on one server together may have had one cause:
its hypervisor crashed, which is one fault.  Whether a number is stable somewhere is no agreed knowledge, so it is
skipped only when every live server has said that it is not stable there; and only if enough domains have nothing of it
in their states, for the cell has to go on from these: with fewer than `T` it could neither answer nor fill a fresh one.

Source: design "More rounds, and more than f faults" (`L13` of its list of traps).
"""

from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from replica_manager.protocol.reasons import IS_STABLE, MEMBERS_CHANGED, NO_FRESH_DOMAIN, OVERTAKEN, TOO_FEW_LEFT


class Death(NamedTuple):
    """The end of a domain."""

    server: int
    active_since: int
    """Position at which it became active."""
    position: int
    """At which the cell learned of its end."""


@dataclass(slots=True)
class Skipping:
    """An operator's wish to skip a number, until every server has answered."""

    token: int
    consents: dict[int, bool] = field(default_factory=dict)
    """Server → whether a domain there was not handed the number."""
    executed: set[str] = field(default_factory=set)
    """Domains that were."""


class Poison:
    """How many domains stopped at which number, and what was decided about it."""

    def __init__(self) -> None:
        """Nobody died."""
        self._deaths: dict[int, int] = {}
        self._first_deaths: dict[int, dict[int, int]] = {}
        """Position of the first of these on each server, by number; nothing at version 1, where each death counts."""
        self._held: set[int] = set()
        self.skipped: set[int] = set()
        """Numbers that have a fixed error reply and no update."""
        self._skipping: dict[int, Skipping] = {}

    def note_death(self, sequence: int, f_prime: int, death: Death | None = None) -> bool:
        """A domain stopped while it executed `sequence`; return whether the number is held from now on.

        Args:
            sequence: what it executed.
            f_prime: how many faults the cell tolerates now.
            death: where and when; None: each counts.
        """
        if death is not None:
            first = self._first_deaths.setdefault(sequence, {}).setdefault(death.server, death.position)
            if death.active_since < first < death.position:
                return False  # both were there when whatever ended the first one happened
        deaths = self._deaths[sequence] = self._deaths.get(sequence, 0) + 1
        if deaths <= f_prime or sequence in self._held or sequence in self.skipped:
            return False
        self._held.add(sequence)
        return True

    def is_held(self, sequence: int) -> bool:
        """Whether no domain may be fed this number."""
        return sequence in self._held

    def count_deaths(self, first: int, last: int) -> int:
        """Return how many domains have ended at the numbers from `first` to `last` that are not skipped."""
        return sum(count for at, count in self._deaths.items() if first <= at <= last and at not in self.skipped)

    def is_being_skipped(self, sequence: int) -> bool:
        """Whether servers are being asked about this number."""
        return sequence in self._skipping

    def begin_skipping(self, sequence: int, token: int) -> None:
        """Every live server is asked for its consent."""
        self._skipping[sequence] = Skipping(token)

    def end_skipping(self, sequence: int) -> tuple[int, str] | None:
        """Ask nobody any more, for another order came; return the former one's token and why it had no effect."""
        skipping = self._skipping.pop(sequence, None)
        return None if skipping is None else (skipping.token, OVERTAKEN)

    def consent(
        self,
        server: int,
        sequence: int,
        *,
        is_open: bool,
        has_fresh_domain: bool,
        token: int | None = None,
        executed: Iterable[str] = (),
    ) -> tuple[int, str] | None:
        """Note a server's answer; return `(token, objection)` if it ends the asking with a refusal.

        One with another `token` belongs to an earlier order and says nothing.
        """
        skipping = self._skipping.get(sequence)
        if skipping is None or token not in (None, skipping.token):
            return None
        if not is_open:
            del self._skipping[sequence]
            return skipping.token, IS_STABLE.format(server)
        skipping.consents[server] = has_fresh_domain
        skipping.executed.update(executed)
        return None

    @property
    def executed(self) -> Mapping[int, tuple[str, ...]]:
        """By number that servers are asked about: the domains that were handed it, as far as they have answered."""
        return {sequence: tuple(sorted(skipping.executed)) for sequence, skipping in self._skipping.items()}

    def conclude(
        self, live_servers: Iterable[int], can_go_on: Callable[[Container[str]], bool] = lambda _: True
    ) -> list[tuple[int, int, str]]:
        """Return `(sequence, token, objection)` of each number about which every live server has answered.

        Args:
            live_servers: who has to answer.
            can_go_on: whether enough domains are left to vote when those are given up that were handed a number.
        """
        live = set(live_servers)
        done = []
        for sequence, skipping in sorted(self._skipping.items()):
            if live <= skipping.consents.keys():
                objection = "" if can_go_on(skipping.executed) else TOO_FEW_LEFT
                if not any(skipping.consents[server] for server in live):
                    objection = NO_FRESH_DOMAIN
                done.append((sequence, skipping.token, objection))
        for sequence, _, objection in done:
            del self._skipping[sequence]
            if not objection:
                self._held.discard(sequence)
                self.skipped.add(sequence)
        return done

    def retry(self, sequence: int) -> None:
        """Domains may be fed the number again; deaths are counted anew."""
        self._held.discard(sequence)
        self._deaths.pop(sequence, None)
        self._first_deaths.pop(sequence, None)

    def abort_skipping(self) -> list[tuple[int, int, str]]:
        """Membership changed, or the cell restarts: who was asked is not who has to consent; return what ended."""
        ended = [(sequence, skipping.token, MEMBERS_CHANGED) for sequence, skipping in sorted(self._skipping.items())]
        self._skipping.clear()
        return ended

    def drop_through(self, stable_all: int) -> None:
        """Forget what every live server has stable."""
        for sequence in [sequence for sequence in self._deaths if sequence <= stable_all]:
            del self._deaths[sequence]
            self._first_deaths.pop(sequence, None)
        self._held = {sequence for sequence in self._held if sequence > stable_all}
        self.skipped = {sequence for sequence in self.skipped if sequence > stable_all}

    def rows(self) -> list[object]:
        """Return everything in a canonical order; what version 1 does not know is left out where there is nothing."""
        skipping = [
            [sequence, s.token, sorted(s.consents.items()), *([sorted(s.executed)] if s.executed else [])]
            for sequence, s in sorted(self._skipping.items())
        ]
        rows: list[object] = [sorted(self._deaths.items()), sorted(self._held), sorted(self.skipped), skipping]
        if self._first_deaths:
            rows.append([[sequence, sorted(firsts.items())] for sequence, firsts in sorted(self._first_deaths.items())])
        return rows

    @classmethod
    def of_rows(cls, rows: list[object]) -> "Poison":
        """Return what `rows` wrote."""
        deaths, held, skipped, skipping, *first_deaths = rows
        assert isinstance(deaths, list)
        assert isinstance(held, list)
        assert isinstance(skipped, list)
        assert isinstance(skipping, list)
        poison = cls()
        poison._deaths, poison._held, poison.skipped = dict(deaths), set(held), set(skipped)
        poison._skipping = {
            sequence: Skipping(token, dict(consents), set(*executed))
            for sequence, token, consents, *executed in skipping
        }
        for by_number in first_deaths:
            assert isinstance(by_number, list)
            poison._first_deaths = {sequence: dict(firsts) for sequence, firsts in by_number}
        return poison

    # Alias for release 0.1.0.
    give_up_skipping = abort_skipping
