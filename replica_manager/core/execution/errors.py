"""Errors in the exchange with a domain."""


class ExecutionError(Exception):
    """Base class of this package's errors."""


class LinkError(ExecutionError):
    """Raised when a domain's channel cannot be opened in time, or the other end is not a wrapper.

    The domain or the hypervisor is at fault, and the caller treats the domain as stopped. When an established link
    closes, that is reported as a `LinkEnd` instead.
    """


class FeedMisuse(ExecutionError):
    """Raised when a domain sends an unrequested answer, or more data than may be buffered. The domain is at fault."""
