"""What the cores of all modes offer to `server.control.scrubs`, which schedules scrubs and checks the disks."""

import enum
from collections.abc import Mapping
from typing import NamedTuple, Protocol

from replica_manager.protocol.identifiers import DomainId


class Ending(enum.Enum):
    """How a comparison of states has ended."""

    COMPARED = "compared"
    """The states were compared as far as the cell allows. The core has acted on any difference."""
    BUSY = "busy"
    """It did not begin, and has cost nothing."""
    INTERRUPTED = "interrupted"
    GAVE_WAY = "gave way"
    """It was cancelled because clients would have had to wait."""


class Comparison(NamedTuple):
    """The result of one attempt to compare states."""

    ending: Ending
    text: str = ""
    """What was left out, or why the attempt has failed."""


class Scrubbing(Protocol):
    """A core's part in the scrubs of its server."""

    comparison: Comparison | None
    """The result of the last `compare`; None while that is in progress."""
    split: str
    """The groups of replicas with equal states, if the last comparison of all had no winner. The caller stores this."""

    @property
    def recovery_count(self) -> int:
        """How many recoveries have been completed during this run of the server."""

    def restore_split(self, split: str) -> None:
        """Continue with the `split` of an earlier run."""

    def replicas(self) -> list[DomainId]:
        """Return the local domains that hold the state; none unless the server is serving."""

    def damaged(self) -> Mapping[DomainId, str]:
        """Return the replicas that are known to be damaged and have not been replaced yet, each with the reason."""

    def on_damage(self, domain: DomainId, text: str) -> None:
        """Have a local domain replaced, because it has found damage on its own disk."""

    def compare(self, pause_ms: int) -> None:
        """Begin a comparison. `pause_ms` is the setting `scrub_pause_ms`."""


def groups_text(digests: Mapping[str, bytes]) -> str:
    """Return the names, grouped by digest, such as `s0.g1 = s1.g1, s0.g2 = s1.g2`."""
    groups: dict[bytes, list[str]] = {}
    for name, digest in sorted(digests.items()):
        groups.setdefault(digest, []).append(name)
    return ", ".join(" = ".join(names) for names in groups.values())
