"""Errors of a wrapped service that runs outside a cell."""


class ServiceError(Exception):
    """A failure that the operator can act on.

    Attributes:
        hint: the next step; one sentence, or empty.
    """

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


class InstanceFailed(ServiceError):
    """Raised when an instance cannot start, exits, reports a failure or does not respond. It must be restarted."""


class InstanceStartFailed(InstanceFailed):
    """Raised when the service's processes fail to start or restart. The hint has the last lines of the log."""
