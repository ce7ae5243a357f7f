"""The errors of `spare bench agreement`. The command prints the message and the hint."""


class LogBenchmarkError(Exception):
    """The base class of this package's errors."""

    hint = ""


class SystemMissing(LogBenchmarkError):
    """Raised when a system that the user named is not installed, or when no system to compare with is installed."""

    def __init__(self, message: str, hint: str) -> None:
        """`hint` is the command that installs the missing system."""
        super().__init__(message)
        self.hint = hint


class MemberFailed(LogBenchmarkError):
    """Raised when a member exits or no leader is elected in time. The cause is the machine or a bug in the member."""

    hint = "see the member's log for the cause"
