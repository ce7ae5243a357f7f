"""Freezing a control group: the same in both versions, by files of other names.

Source: Linux, Documentation/admin-guide/cgroup-v1/freezer-subsystem.rst; cgroup-v2.rst, `cgroup.freeze`.
"""

import errno
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Freezer:
    """How a group is frozen: the same in both versions, by files of other names."""

    order: Path
    words: tuple[str, str]
    """What is written to thaw, and to freeze."""
    answer: Path
    done: str
    """A line of the answer once every process has stopped."""

    @property
    def is_wanted(self) -> bool:
        """Whether it is frozen, or about to be."""
        return text_of(self.order).strip() not in (self.words[0], "")

    @property
    def is_done(self) -> bool:
        """Whether every process has stopped, or the group is gone."""
        return self.done in text_of(self.answer).splitlines() or not self.answer.exists()

    def set(self, is_frozen: bool) -> None:
        """Freeze or thaw; nothing happens to a group that is gone."""
        try:
            self.order.write_text(self.words[is_frozen])
        except OSError as error:
            # The second one: it was removed after its file had been found.
            if error.errno not in (errno.ENOENT, errno.ENODEV):
                raise


def freezer_of(group: Path) -> Freezer | None:
    """Return how `group` is frozen; `None`: another hierarchy freezes its processes, or it is gone."""
    if (group / "freezer.state").exists():
        return Freezer(group / "freezer.state", ("THAWED", "FROZEN"), group / "freezer.state", "FROZEN")
    if (group / "cgroup.freeze").exists():
        return Freezer(group / "cgroup.freeze", ("0", "1"), group / "cgroup.events", "frozen 1")
    return None


def text_of(file: Path) -> str:
    """Return what is in a file of a group; empty if the group is gone."""
    try:
        return file.read_text()
    except OSError:
        return ""
