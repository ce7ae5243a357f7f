"""The errors of the agreement library."""


class AgreementError(Exception):
    """The base class of this package's errors."""


class StorageError(AgreementError):
    """Raised when the storage cannot be written or read: an operating error.

    The caller must end the process. The member then counts as crashed.
    """


class AmnesiaError(AgreementError):
    """Raised when a member is started with persistent state that does not match its identity: a caller error.

    The storage is empty although it should hold state, holds state although it should be empty, or belongs to another
    member. The caller should start the member with `without_state` and an incarnation that it has never used.
    """


class ProposalError(AgreementError):
    """Raised when an entry is refused. The entry will certainly not be ordered."""


class ProposalQueueFull(ProposalError):
    """Raised by `Node.propose` when too many of this server's entries are waiting for delivery.

    The caller may refuse its client or retry later.
    """


class EntryTooLarge(ProposalError):
    """Raised by `Node.propose` for a payload above `entry_bytes_max`: a caller error. Do not retry."""


class NotAMember(ProposalError):
    """Raised by `Node.propose` on a server outside the configuration: a learner, or a server that was removed.

    The caller should rejoin, or send its client to another server.
    """


class MalformedMessage(AgreementError):
    """Raised when bytes from a peer are not a valid message or batch. The caller must close the connection."""
