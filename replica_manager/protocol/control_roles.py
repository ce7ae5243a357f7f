"""Who may call which control method, and what the audit log records about the call.

A method that is missing from `RULES` needs the role `admin`, and every call is recorded without its parameters.
"""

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


class Rule(NamedTuple):
    """The access rule of one method."""

    role: str = ADMIN
    """The role that the method needs. `admin` includes `viewer` and `member`, and `local` includes all."""
    recorded: tuple[str, ...] = ()
    """The parameters that the audit log records. Never list one that may contain a secret."""
    audit: Literal["always", "hourly", "remote"] = "always"
    """`always`: record every call. `hourly`: one call per caller and hour, for reads that are repeated. `remote`: as
    `hourly`, but only for operators on the management port, for reads that reveal none of the service's data."""
    is_for_peers: bool = False
    """Whether another server may call it too, in a mode that trusts servers. Their hosts write the backups."""
    is_for_follower: bool = False
    """Whether the role `follower` may call it too."""


RULES: Final = {
    "status": Rule(VIEWER, audit="remote", is_for_follower=True),
    "events": Rule(VIEWER, audit="remote"),
    "set_aside": Rule(VIEWER, audit="remote"),
    "drill_check": Rule(VIEWER, audit="remote"),
    "read_log": Rule(VIEWER, audit="remote"),
    "approvals": Rule(VIEWER, audit="remote"),
    "image": Rule(VIEWER, audit="remote"),
    "explain": Rule(VIEWER, ("sequence",), "hourly"),
    "disputes": Rule(VIEWER, audit="hourly"),
    "dispute": Rule(VIEWER, ("sequence",), "hourly"),
    "accept_clock": Rule(ADMIN),
    **dict.fromkeys(("acknowledge", "allow_writes", "order_restart"), Rule(ADMIN)),
    "activate": Rule(ADMIN, ("domain",)),
    "add_approval": Rule(ADMIN, ("content",)),
    **dict.fromkeys(("archive", "archive_pushed", "archive_read"), Rule(ADMIN, audit="hourly", is_for_peers=True)),
    "archive_begin": Rule(ADMIN, ("timeline",), is_for_peers=True),
    **dict.fromkeys(("check_disks", "checkpoint", "note_checkpoint", "scrub"), Rule(ADMIN)),
    "drill": Rule(ADMIN, ("id", "kind", "domain")),
    "drill_begin": Rule(ADMIN, ("id", "kind", "domain")),
    "export": Rule(LOCAL, ("path",)),
    **dict.fromkeys(("follow_attach", "follow_detach", "follow_resume"), Rule(ADMIN, ("name",))),
    **dict.fromkeys(("follow_check", "follow_poll", "follow_report"), Rule(audit="hourly", is_for_follower=True)),
    "follow_creating": Rule(audit="hourly"),
    **dict.fromkeys(("follow_retire", "follow_assure"), Rule(audit="hourly", is_for_follower=True)),
    "halt_roll": Rule(ADMIN, ("reason",)),
    "inject": Rule(ADMIN, ("fault", "domain")),
    "leave": Rule(ADMIN),
    "note_backup": Rule(ADMIN, is_for_peers=True),
    "note_restore_test": Rule(ADMIN, is_for_peers=True),
    "outbox": Rule(ADMIN, ("action", "ids")),  # even to list: a subject or a webhook's URL may hold a secret
    **dict.fromkeys(("pause", "keep_pause", "drain_pause", "end_pause"), Rule(ADMIN, ("id",))),
    "prune": Rule(ADMIN, ("paths", "force")),
    "recover": Rule(ADMIN, ("kind", "image")),
    "reject_image": Rule(ADMIN, ("image", "dry_run")),
    "reload": Rule(ADMIN, ("dry_run",)),
    "resolve": Rule(ADMIN, ("sequence", "action")),
    "retire": Rule(ADMIN, ("domain", "reason")),
    "roll": Rule(ADMIN, ("images",)),
    "quota": Rule(ADMIN, ("quota_bytes",)),
    "run_command": Rule(ADMIN, ("name",)),
    "search_name": Rule(ADMIN, audit="hourly"),  # a viewer could list all files with it
    "send_state": Rule(ADMIN),
    "stop": Rule(ADMIN, ("reason",)),
    # These exist only in a standby of the default mode.
    **dict.fromkeys(
        ("applier", "applier_upload", "applier_append", "applier_read"),
        Rule(ADMIN, audit="hourly", is_for_follower=True),
    ),
    **dict.fromkeys(("applier_seal", "applier_promote"), Rule(ADMIN)),
    # These exist only with `pbft` and `rebft`.
    "copied": Rule(VIEWER, audit="remote", is_for_follower=True),
    "handover": Rule(VIEWER, audit="remote", is_for_follower=True),
    **dict.fromkeys(("judge_states", "new_key", "submit"), Rule(ADMIN)),
    **dict.fromkeys(("offer", "part", "result", "standing"), Rule(ADMIN, audit="hourly")),
    "take_unordered": Rule(ADMIN, ("slot",)),
    # These carry only documents that an authority has signed, and the member verifies them.
    "certificates": Rule(MEMBER, audit="remote"),
    "revocations": Rule(MEMBER, audit="remote"),
    "install_certificate": Rule(MEMBER),
    "install_revocation": Rule(MEMBER, ("holder",)),
}


def rule_of(method: str) -> Rule:
    """Return the rule of `method`."""
    return RULES.get(method, Rule())


def is_allowed(role: str, method: str) -> bool:
    """Return whether a caller with `role` may call `method`."""
    if role == FOLLOWER:
        return rule_of(method).is_for_follower
    needed = rule_of(method).role
    return role in (LOCAL, needed) or (role == ADMIN and needed != LOCAL)
