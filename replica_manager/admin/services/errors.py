"""What can go wrong with a wrapped service outside a cell."""


class ServiceError(Exception):
    """A failure that the operator can act on.

    Attributes:
        hint: the next step; one sentence, or empty.
    """

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


class InstanceFailed(ServiceError):
    """Raised when an instance cannot start, ends, reports a failure or does not answer.  It must be started again."""


class InstanceStartFailed(InstanceFailed):
    """Raised when the service's processes do not start or restart.  The hint has the end of the instance's log."""
