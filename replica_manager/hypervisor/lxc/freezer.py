"""Freezes and thaws a cgroup. cgroup v1 and v2 differ only in their file names and values.

Source: Linux, Documentation/admin-guide/cgroup-v1/freezer-subsystem.rst; cgroup-v2.rst, `cgroup.freeze`.
"""

import errno
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Freezer:
    """The freezer of one cgroup. Requests are written to the file `order`, and the state is read from `answer`."""

    order: Path
    words: tuple[str, str]
    """The values to write to `order`: first to thaw, then to freeze."""
    answer: Path
    done: str
    """The line that `answer` contains once every process is frozen."""

    @property
    def is_wanted(self) -> bool:
        """Whether the cgroup is frozen or freezing."""
        return text_of(self.order).strip() not in (self.words[0], "")

    @property
    def is_done(self) -> bool:
        """Whether every process is frozen, or the cgroup no longer exists."""
        return self.done in text_of(self.answer).splitlines() or not self.answer.exists()

    def set(self, is_frozen: bool) -> None:
        """Freeze or thaw the cgroup. Do nothing if it no longer exists."""
        try:
            self.order.write_text(self.words[is_frozen])
        except OSError as error:
            # ENODEV means that the cgroup was removed after its file was looked up.
            if error.errno not in (errno.ENOENT, errno.ENODEV):
                raise


def freezer_of(group: Path) -> Freezer | None:
    """Return the freezer of `group`, or None if the cgroup is gone or the freezer is in another hierarchy."""
    if (group / "freezer.state").exists():
        return Freezer(group / "freezer.state", ("THAWED", "FROZEN"), group / "freezer.state", "FROZEN")
    if (group / "cgroup.freeze").exists():
        return Freezer(group / "cgroup.freeze", ("0", "1"), group / "cgroup.events", "frozen 1")
    return None


def text_of(file: Path) -> str:
    """Return the content of a cgroup file, or an empty string if the cgroup no longer exists."""
    try:
        return file.read_text()
    except OSError:
        return ""
