"""One user's random walk through the site, with a history for going back.

Source: the transition rule of the RUBiS client emulator.
"""

from random import Random
from typing import Final

from rubis_adapter.client_emulator.interactions import BACK, END_OF_SESSION, Interaction
from rubis_adapter.client_emulator.transitions import TransitionTable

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
