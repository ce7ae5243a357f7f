"""What can go wrong in the measurement; each message is a sentence for whoever typed the command."""


class LogBenchmarkError(Exception):
    """Root of these errors."""

    hint = ""


class SystemMissing(LogBenchmarkError):
    """Raised when a system was asked for by name, or all to compare with, that is not installed here.

    Whose fault: nobody's; what to install is the hint.
    """

    def __init__(self, sentence: str, hint: str) -> None:
        """`hint` says what to install."""
        super().__init__(sentence)
        self.hint = hint


class MemberFailed(LogBenchmarkError):
    """Raised when members of a system do not start, or end: an operating error, or a mistake of theirs."""

    hint = "its log says why"
