"""Errors of the generic adapter. Those of the stores are in `stores.store`."""

from exec_wrapper.errors import WrapperError

NEEDS_KEPT_SERVER = 'a server that works in the background needs server = "kept" in its service.toml'


class StartFailed(WrapperError):
    """Raised when a process or a setup step fails. The description or the image is at fault; the wrapper exits."""


class RequestFailed(WrapperError):
    """Raised when the service does not complete a request. The adapter undoes the request and continues."""


class WorkerCrashed(RequestFailed):
    """Raised when a worker or a command has died, and the service's processes are otherwise intact and idle."""


class JobFailed(WorkerCrashed):
    """Raised when the command of a `[[worker]]` fails. The message is equal on all replicas, and becomes the reply."""


class BarrierRejected(RequestFailed):
    """Raised when the service answers the barrier probe with a 4xx status: the path in the description is wrong."""


class RequestTimeout(RequestFailed):
    """Raised when a request times out. Any process, including a database, may still be working on it."""


class WorkNotFinished(RequestTimeout):
    """Raised when the service has replied, but a process or a thread does not finish the request's work in time."""

    def __init__(self, message: str) -> None:
        super().__init__(f"{message}; {NEEDS_KEPT_SERVER}")


class EndlessReply(RequestTimeout):
    """Raised when the reply is an event stream that does not end. Unless `has_stopped`, the service may continue it."""

    def __init__(self, message: str, target: bytes) -> None:
        """`target` is that of a GET request, and otherwise empty."""
        super().__init__(message)
        self.target = target
        self.is_closed = False
        """The server has noticed that its client has gone, and has closed the connection."""
        self.has_stopped = False
        """The service has then become idle, as after any other request."""


class Parked(RequestFailed):
    """Raised when a request waits for the answer to an outside call. It is undone, and executed again with that."""


class UnreplicatedWrite(WorkerCrashed):
    """Raised when a request has written data outside the stores. No trace of that is left, except in memory."""

    def __init__(self, path: str) -> None:
        super().__init__(f"it has written to {path}; add that to `state`, or to `state_exclude` if it may be lost")
        self.path = path


class UnseenMapping(WorkerCrashed):
    """Raised when a request has tried to get a writable mapping that no store would see."""


class DiskFull(RequestFailed):
    """Raised when a request takes too much space. The application has been killed."""
