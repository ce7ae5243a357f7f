"""Errors of the generic adapter.  Those of the stores are in `stores.store`."""

from exec_wrapper.errors import WrapperError


class StartFailed(WrapperError):
    """Raised when a process or a set-up step fails: the fault of the description or the image.  The wrapper ends."""


class RequestFailed(WrapperError):
    """Raised when the service does not complete a request.  The adapter undoes the request and continues."""


class WorkerCrashed(RequestFailed):
    """Raised when a worker or a command has died, and the service's processes are otherwise intact and idle."""


class BarrierRejected(RequestFailed):
    """Raised when the service answers the barrier probe with a 4xx status: the description names a wrong path."""


class RequestTimeout(RequestFailed):
    """Raised when a request exceeds its time.  Any process, a database included, may still be working on it."""
