"""The roles of callers, and the form of the rule that `control_methods` gives each method."""

from typing import Final, Literal, NamedTuple

VIEWER: Final = "viewer"
ADMIN: Final = "admin"
FOLLOWER: Final = "follower"
"""The role of a deployed follower, which copies a cell's updates to its standby. It does not include `viewer`."""
MEMBER: Final = "member"
"""The role of a server or witness. It is not an operator's role, and does not include `viewer`."""
LOCAL: Final = "local"
"""The role of a caller on the control socket, who can already read and write all of the member's files."""

UNAUTHORIZED: Final = "unauthorized"
"""The error code for a certificate that gives no access. The member then closes the connection."""
FORBIDDEN: Final = "forbidden"
"""The error code for a method that the caller's role does not allow."""
VIA: Final = "via"
"""The method that attaches a `note` to the audit records of a connection, such as the name of the calling tool."""

Audit = Literal["always", "hourly", "remote"]


class Rule(NamedTuple):
    """The access rule of one method."""

    role: str = ADMIN
    """The role that the method needs. `admin` includes `viewer` and `member`, and `local` includes all."""
    recorded: tuple[str, ...] = ()
    """The parameters that the audit log records. Never list one that may contain a secret."""
    audit: Audit = "always"
    """`always`: record every call. `hourly`: one call per caller and hour, for reads that are repeated. `remote`: as
    `hourly`, but only for operators on the management port, for reads that reveal none of the service's data."""
    is_for_peers: bool = False
    """Whether another server may call it too, in a mode that trusts servers. Their hosts write the backups."""
    is_for_follower: bool = False
    """Whether the role `follower` may call it too."""
