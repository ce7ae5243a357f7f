"""Errors in writing, reading and importing state files."""

from replica_manager.system.errors import ManagerError


class StateFileError(ManagerError):
    """The base class of state file errors. The message names the file."""


class NotAStateFile(StateFileError):
    """Raised when a file is not a state file, or has an unknown format version. An operator error."""

    hint = "use a file written by `spare state export` in this release"


class StateFileDamaged(StateFileError):
    """Raised when a file fails verification because of an incomplete copy, a failing disk or tampering."""

    hint = "copy the file again, or export the state again"

    def __init__(self, name: str, what: str, part: int | None = None) -> None:
        """`part` is the damaged part, counted from 1, or None if the damage is in the header or the end record."""
        super().__init__(f"{name}: {what}")
        self.part = part


class StateFileExists(StateFileError):
    """Raised when an export would replace an existing file without the operator's permission."""

    hint = "choose another name, or pass --overwrite"


class StateUnfit(StateFileError):
    """Raised when an intact state file is not compatible with this cell. An operator error."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


class StateNotTaken(StateFileError):
    """Raised when a domain of a new cell fails to load the state, or returns a different one. An operating error."""

    hint = "see the domain's console in state_dir/log, and check that the service supports this state format"
