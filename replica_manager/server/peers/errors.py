"""Errors of the peer links, and the reasons for which a connection is refused."""

import enum


class RefusalReason(enum.Enum):
    """Why this member closed a peer connection. The value appears in the event `peer_refused`."""

    TLS = "tls"
    """The TLS 1.3 handshake failed, or the certificate has expired or was not issued by the cell's authority."""
    IDENTITY = "identity"
    """The certificate is valid, but names the wrong member, another cell, or a member that is not configured."""
    PROTOCOL = "protocol"
    """The first frame is not a greeting."""
    VERSION = "version"
    """The two ends have no protocol version in common."""
    FRAME_TOO_LARGE = "frame-too-large"
    FRAME_EMPTY = "frame-empty"
    MESSAGE = "message"
    """A frame that is not an array of known messages."""
    HANDSHAKE_TIMEOUT = "handshake-timeout"
    TOO_MANY_HANDSHAKES = "too-many-handshakes"
    """Too many connections have not sent a greeting. The oldest is closed, so that a flood cannot lock members out."""
    OWN_KEYS = "own-keys"
    """This member's own key files cannot be loaded."""

    def __str__(self) -> str:
        """Return the value, as it appears in events."""
        return self.value


class OrderingError(Exception):
    """The base class of this package's errors."""


class LinkRefused(OrderingError):
    """Raised when the peer violates the protocol. The caller must close the connection."""

    def __init__(self, reason: RefusalReason, detail: str) -> None:
        super().__init__(f"{reason.value}: {detail}")
        self.reason = reason
        self.detail = detail


class MessageTooLarge(OrderingError):
    """Raised when an outgoing message does not fit into a frame, which is a bug in the sender.

    Every sender keeps its messages below `frame_bytes_max`. An oversized frame from a peer raises `LinkRefused`.
    """


class TransportError(OrderingError):
    """Raised when the peer port cannot be opened or this member's key files cannot be loaded: an operating error."""

    def __init__(self, message: str, hint: str = "") -> None:
        """`hint` tells the operator what to do."""
        super().__init__(message)
        self.hint = hint
