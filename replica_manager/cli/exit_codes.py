"""Exit codes of `spare`, for scripts and monitoring."""

from enum import IntEnum


class ExitCode(IntEnum):
    """The outcome of a command. docs/operate/runbook.md explains what to do for each."""

    OK = 0
    ERROR = 1
    USAGE = 2
    """The command line or the configuration is invalid."""
    DEGRADED = 3
    """The cell serves, but tolerates fewer faults than configured."""
    NOT_SERVING = 4
    TIMEOUT = 5
    OUTDATED = 6
    """This release is too old for the cell or for the data on disk."""
    REPLACED = 7
    """The member on this host was replaced, and must stay stopped."""
    INTERRUPTED = 130
    """Ctrl-C, SIGTERM or SIGHUP. The value is the one that shells report for Ctrl-C."""
