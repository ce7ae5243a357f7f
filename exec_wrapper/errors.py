"""Errors of the wrapper. `WireError`, for malformed frames, is in `protocol.wire`."""


class WrapperError(Exception):
    """Base class of this package's errors."""


class ProtocolError(WrapperError):
    """Raised when the manager sends a frame that is invalid at this point, such as one that skips sequence numbers.

    The wrapper sends `Failed` and closes the connection. The service's state is unchanged.
    """


class StateInterrupted(WrapperError):
    """Raised when the connection ends during `SetState`, or the manager sends something other than the next part.

    Unlike after a `ProtocolError`, the wrapper exits, because a partly loaded state is unusable.
    """


class LinkClosed(WrapperError):
    """Raised when the connection closes while the wrapper still has to read or write. This is an operational error.

    During `set_state` it makes the wrapper exit, because a partly loaded state is unusable.
    """


class AdapterError(WrapperError):
    """Raised when an adapter violates its contract, for example with an oversized update. This is a bug in the adapter.

    The wrapper sends `Failed` and exits.
    """


class UpdateNotApplied(WrapperError):
    """Raised when an adapter cannot apply an update or load a snapshot that the replicas have agreed on.

    This is a defect of the adapter, and is likely to affect every replica. The wrapper sends `Failed` and exits. The
    manager recognizes the name of this class in that frame, and raises the alarm `update_not_applied`.
    """


class UsageError(WrapperError):
    """Raised for an invalid command line. The message is one sentence that includes the offending value."""
