"""Errors of operator commands and of the control socket."""

SKIP_ANYWAY = "remove the cause and use --retry; or add --accept-loss, which may lose an acknowledged write"
"""The hint for a refused skip of a request that may have been answered."""


class ControlError(Exception):
    """Base class. The message is one sentence with the offending value; `hint` gives the next step."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


class RequestRefused(ControlError):
    """Raised when a running process refuses a request: by its handler, and again by the client that sent it.

    `code` is machine-readable: `not_found`, `bad_request`, `not_ready` or `internal`.
    """

    def __init__(self, code: str, message: str, hint: str = "") -> None:
        super().__init__(message, hint)
        self.code = code


class ControlUnavailable(ControlError):
    """Raised by the client when a control socket does not answer: the process is not running, or is not ours."""


class ControlTimeout(ControlUnavailable):
    """Raised by the client when the process accepted a request but did not answer in time: it hangs or is
    overloaded.
    """


class Unreachable(ControlUnavailable):
    """Raised by the client when it cannot connect to another host. The member there may be running and serving."""


class InvalidAnswer(ControlUnavailable):
    """Raised by the client when a member answers what no correct member does. That is this one member's fault."""


class AccessDenied(ControlUnavailable):
    """Raised by the client when it has no operator certificate that the member accepts, or does not trust the member.

    It says nothing about the member's health. A valid certificate with too low a role raises `RequestRefused` with the
    code `forbidden` instead.
    """


class NoCertificate(AccessDenied):
    """Raised by the client when this machine has no operator certificate, which is normal on a member's host."""


class MemberReplaced(ControlUnavailable):
    """Raised on the former host of a member whose key is revoked. The member does not run there any more."""


class AlreadyRuns(ControlError):
    """Raised when an operator starts a second process for the same member. The first process keeps running."""


class ProcessError(ControlError):
    """Raised when a process of the cell cannot be started, or exits before it serves."""


class ForeignDirectory(ControlError):
    """Raised when a configured directory contains files that do not belong to this cell.

    Nothing in it was changed. A directory that cannot be created raises `ProcessError` instead.
    """


class RefusedByOperator(ControlError):
    """Raised when the operator declines a confirmation, or there is no terminal to ask on. Nothing was changed."""


class StartRefused(ProcessError):
    """Raised when a start would give up a state, and the operator has not asked for that. Nothing was changed."""
