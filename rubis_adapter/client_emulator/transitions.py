"""The transition tables in `mixes/`, which give the probabilities of the next interaction, and walks through them."""

import tomllib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from importlib import resources
from random import Random
from typing import Any, Final

from rubis_adapter.client_emulator.interactions import BACK, END_OF_SESSION, Interaction
from rubis_adapter.errors import InvalidTransitionTable

MIX_NAMES: Final = ("bidding", "browsing")
COLUMNS: Final[tuple[str, ...]] = (*Interaction, BACK, END_OF_SESSION)


@dataclass(frozen=True, slots=True)
class TransitionTable:
    """The transition probabilities of one mix, in cumulative form.

    Attributes:
        name: The name of the mix.
        rows: For each interaction, its possible successors, each with the cumulative probability up to and including
            it.
    """

    name: str
    rows: Mapping[Interaction, tuple[tuple[float, str], ...]]

    def draw(self, current: Interaction, uniform: float) -> str:
        """Choose the column that follows the interaction `current`, with a `uniform` random number from [0, 1).

        Returns:
            The first column whose cumulative probability exceeds `uniform`, or `current` if none does.
        """
        for running_sum, column in self.rows[current]:
            if uniform < running_sum:
                return column
        return current

    def allows_back(self, interaction: Interaction) -> bool:
        """Return whether `Back` can follow `interaction`."""
        return any(column == BACK for _, column in self.rows[interaction])


def load_mix(name: str) -> TransitionTable:
    """Load one of this package's mixes.

    Raises:
        InvalidTransitionTable: The mix does not exist, or its file is invalid.
    """
    if name not in MIX_NAMES:
        raise InvalidTransitionTable(f"there is no mix {name!r}; there are {', '.join(MIX_NAMES)}")
    text = resources.files(__package__).joinpath("mixes", f"{name}.toml").read_text(encoding="utf-8")
    return parse_mix(name, text)


def parse_mix(name: str, text: str) -> TransitionTable:
    """Parse a transition table from TOML of the form `from = { to = probability }`.

    Raises:
        InvalidTransitionTable: The text is not TOML, or has an unknown name, a missing row or an invalid probability.
    """
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise InvalidTransitionTable(f"mix {name!r} is not valid TOML: {error}") from error
    unknown = sorted(document.keys() - set(Interaction))
    missing = [interaction for interaction in Interaction if interaction not in document]
    if unknown or missing:
        raise InvalidTransitionTable(f"mix {name!r}: unknown rows {unknown}, missing rows {missing}")
    return TransitionTable(name, {row: _running_sums(name, row, document[row]) for row in Interaction})


def _running_sums(name: str, row: Interaction, probabilities: Mapping[str, Any]) -> tuple[tuple[float, str], ...]:
    unknown = sorted(probabilities.keys() - set(COLUMNS))
    if unknown:
        raise InvalidTransitionTable(f"mix {name!r}, row {row}: unknown columns {unknown}")
    total = 0.0
    sums: list[tuple[float, str]] = []
    for column in COLUMNS:
        probability = probabilities.get(column, 0)
        if isinstance(probability, bool) or not isinstance(probability, int | float) or not 0 <= probability <= 1:
            raise InvalidTransitionTable(
                f"mix {name!r}, row {row}, column {column}: {probability!r} is not a probability"
            )
        if probability:
            total += probability
            sums.append((total, column))
    return tuple(sums)


# -- one user's walk -------------------------------------------------------------------------------------------
# One user's random walk through the site, with a history for going back.
#
# Source: the transition rule of the RUBiS client emulator.

TRANSITIONS_MAX: Final = 1000
"""The maximum number of interactions in a session; the original emulator's default."""


class SessionWalk:
    """The walk of one session, starting at `Home`.

    `current` is the interaction whose request is sent next or was sent last. The history holds the interactions before
    it. It grows while interactions allow `Back`, and is cleared when one does not.
    """

    def __init__(self, table: TransitionTable, random: Random, transitions_max: int = TRANSITIONS_MAX) -> None:
        self.current: Interaction = Interaction.HOME
        self._table = table
        self._random = random
        self._transitions_left = transitions_max - 1
        self._history: list[Interaction] = []

    def advance(self) -> Interaction | None:
        """Draw the interaction that follows `current`; return None at the end of the session."""
        if self._transitions_left <= 0:
            return None
        self._transitions_left -= 1
        column = self._table.draw(self.current, self._random.random())
        if column == END_OF_SESSION:
            return None
        if column == BACK:
            return self.go_back()
        chosen = Interaction(column)
        if self._table.allows_back(chosen):
            self._history.append(self.current)
        else:
            self._history.clear()
        self.current = chosen
        return chosen

    def go_back(self) -> Interaction:
        """Return to the previous interaction, or to `Home` if the history is empty.

        This is also used after an empty result ("Sorry"), and when a page lacks a value that the next request needs.
        """
        self.current = self._history.pop() if self._history else Interaction.HOME
        return self.current

    def reset(self) -> Interaction:
        """Return to `Home` after a failed request. The history is cleared, and the session continues."""
        self._history.clear()
        self.current = Interaction.HOME
        return self.current


# -- expected shares -------------------------------------------------------------------------------------------
# Estimates how often each interaction should occur, by simulating walks through the transition table.

SAMPLED_INTERACTIONS: Final = 250_000
"""The sample size. It estimates a share of 1 % to ± 0.02 percentage points, and takes half a second."""


@lru_cache(maxsize=len(MIX_NAMES))
def expected_shares(mix: str) -> Mapping[Interaction, float]:
    """Return each interaction's share in a long run of the mix, assuming no failures and no empty results.

    The shares are sampled rather than computed, because `Back` makes the next interaction depend on the history.
    """
    table, random = load_mix(mix), Random("expected shares")
    counts: Counter[Interaction] = Counter()
    sampled = 0
    while sampled < SAMPLED_INTERACTIONS:
        walk = SessionWalk(table, random)
        current: Interaction | None = walk.current
        while current is not None:
            counts[current] += 1
            sampled += 1
            current = walk.advance()
    return {interaction: counts[interaction] / sampled for interaction in Interaction}
