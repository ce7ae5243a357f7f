"""The protocol version: one number that covers peer messages, agreed entries and stored state. Pure.

In: the versions that the two ends of a link support; the cell's agreed version.
Out: the version of a link; whether this release can take part.
Owns: the list of versions.
Never: guesses the meaning of a newer version.

| version | since | what is new |
| --- | --- | --- |
| 1 | before 0.1.0 | everything |
| 2 | 0.1.0 | `Hello` on links; the entry `VersionRaised`; the cell state and the log record their version |
| 2 | 0.1.0 | the entry `SkipConsent`; simultaneous crashes at one request are one fault; a skip leaves `T` domains |
| 2 | 0.1.0 | after a restart no vote depends on a server that may crash; a halted roll-out waits for joining servers |
| 3 | 0.2.0 | the entries with tags from 29 on, and the sections that they add to the cell state |
| 3 | 0.2.0 | members announce their addresses when a link opens; unordered reads |
| 4 | 0.3.0 | the entries with tags from 60 on |
| 4 | 0.3.0 | members compare their clocks; an operator can set the service's time back |
| 4 | 0.3.0 | members announce planned stops |
| 4 | 0.3.0 | a returning server resumes with its own disks |
| 5 | 0.4.0 | the entries with tags from 80 on |
| 5 | 0.4.0 | scrubs; a damaged replica does not count as a copy |
| 5 | 0.4.0 | ordered requests pass detached reads; an unordered read may have 64 KiB |
| 6 | 0.5.0 | the entries with tags from 100 on |
| 6 | 0.5.0 | checked requests, which the log refuses while the cell has several images |
| 6 | 0.5.0 | proxies can continue an NFS listing that has an end |
| 7 | unreleased | the entries with tags from 120 on |
| 7 | unreleased | the entry `VersionForced`, which only a cell below version 6 gets |
| 7 | unreleased | a recovery is incomplete without a server that is out of the cell |
| 7 | unreleased | a roll-out can rely on a second active domain instead of a passive replica |
| 7 | unreleased | the entry `Cloned`; clones of one clean disk count as one; snapshots for rebuilds |

Version 7 may change until it is released. A released version never changes, and is recorded in
`tests/upgrade/recorded/`.

See docs/internals/decisions.md, 0026.
"""

from typing import NamedTuple

OLDEST_VERSION = 1
"""The oldest version whose stored logs and cell states this release reads."""
FLOOR_VERSION = 6
"""The oldest version at which links run and servers order entries. It is that of `PREVIOUS_RELEASE`."""
NEWEST_VERSION = 7
"""The newest version that this release supports."""
PREVIOUS_RELEASE = "0.5.0"
"""The only earlier release whose members and clients can work together with those of this one."""
TOO_OLD = f"runs a release before {PREVIOUS_RELEASE}; upgrade it to {PREVIOUS_RELEASE} first"
"""Why a link is refused. It follows the name of the other end."""


class VersionRange(NamedTuple):
    """The versions that one end of a link supports; both bounds are inclusive."""

    oldest: int
    newest: int

    def common_with(self, other: VersionRange) -> int | None:
        """Return the newest version that both ends support; None if there is none."""
        version = min(self.newest, other.newest)
        return version if version >= max(self.oldest, other.oldest) else None

    def __str__(self) -> str:
        """Format the range for an operator."""
        return f"version {self.newest}" if self.oldest == self.newest else f"versions {self.oldest} to {self.newest}"


class ReleaseTooOld(Exception):
    """Raised when the agreed log, a peer's cell state or the local disk has a version that this release cannot use.

    An operator has started an older release where a newer one had run. Nothing is changed. The process exits, which the
    cell treats like any other crash. A peer with an incompatible version causes `LinkRefused` with the reason `version`
    instead.
    """

    hint = "start the newer release again; a downgrade is impossible once the cell's protocol version has been raised"

    def __init__(self, what: str, version: int, newest: int) -> None:
        """`what` has protocol version `version`; this release supports, or is limited to, `newest`."""
        super().__init__(
            f"{what} has protocol version {version}, but this process supports only up to version {newest}"
        )
        self.version = version


def require_known(what: str, version: int, newest: int) -> None:
    """Check that this release can use data of protocol version `version`.

    Raises:
        ReleaseTooOld: `version` is above `newest`.
    """
    if version > newest:
        raise ReleaseTooOld(what, version, newest)


RESUMPTION_SINCE = 4
"""The first protocol version in which a returning server resumes with its own disks."""

SCRUBS_SINCE = 5
"""The first protocol version that has snapshot positions for scrubs, and does not count damaged copies."""

CHECKED_REQUESTS_SINCE = 6
"""The first protocol version that has checked requests."""

ABSENT_FROM_RECOVERY_SINCE = 7
"""The first protocol version in which a recovery counts a server that is out of the cell as skipped."""

ACTIVE_FALLBACK_SINCE = 7
"""The first protocol version in which a roll-out goes on while all domains of a server are active."""

CLONES_SINCE = 7
"""The first protocol version in which a fresh domain may start on a copy of a clean disk."""

FIRST_VERSION_OF_SETTLEMENT = 3
"""The first protocol version that has best-effort determinism."""
