"""The version of everything that members say to each other, order and write down: one number.  Pure.

In:     what a link's two ends can speak; what the agreed order says the cell speaks.
Out:    the version of a link; whether this program can take part.
Owns:   the list of versions.
Never:  guesses what a newer version means.
Source: `docs/decisions/0026-manager-upgrade.md`.

| version | since | what is new |
| --- | --- | --- |
| 1 | before 0.1.0 | everything |
| 2 | 0.1.0 | `Hello` on links; the entry `VersionRaised`; the cell state and the log say their version |
| 2 | 0.1.0 | the entry `SkipConsent`; domains that end together at one request are one fault; a skip leaves `T` |
| 2 | 0.1.0 | after a restart no vote needs a server that may end; a halted roll-out waits for who joins |
| 3 | unreleased | the entries with tags from 29 on, and the sections that they add to the cell state |

What is not released yet may still change version 3; what is released never changes, and is recorded in
`tests/upgrade/recorded/`.
"""

from typing import NamedTuple

OLDEST_VERSION = 1
"""The oldest that this program speaks, and reads."""
NEWEST_VERSION = 3
"""The newest that it knows."""


class VersionRange(NamedTuple):
    """What one end of a link can speak, both ends included."""

    oldest: int
    newest: int

    def common_with(self, other: "VersionRange") -> int | None:
        """Return the version that both speak, the newest one; None: there is none."""
        version = min(self.newest, other.newest)
        return version if version >= max(self.oldest, other.oldest) else None

    def __str__(self) -> str:
        """For operators."""
        return f"version {self.newest}" if self.oldest == self.newest else f"versions {self.oldest} to {self.newest}"


class ReleaseTooOld(Exception):
    """Raised when the order, a peer's cell state or the own disk is of a version that this program does not know.

    The operator's mistake: an older program was started where a newer one has been.  Nothing is changed by it; the
    process ends, which is a crash like any other.  The near case, a peer that is too old or too new, is `LinkRefused`
    with the reason `version`.
    """

    hint = "start the newer program again; there is no way back to an older one once the cell's version was raised"

    def __init__(self, what: str, version: int, newest: int) -> None:
        """`what` is of `version`; this program knows, or may use, `newest`."""
        super().__init__(f"{what} is of version {version}, and this program goes up to version {newest}")
        self.version = version


def require_known(what: str, version: int, newest: int) -> None:
    """Do nothing if this program may go on.

    Raises:
        ProgramTooOld: it may not.
    """
    if version > newest:
        raise ReleaseTooOld(what, version, newest)


FRAGMENTS_SINCE = 3
"""The first protocol version that has fragments."""


FIRST_VERSION_OF_SETTLEMENT = 3
