"""The reasons that the cell records for its decisions, and their translation for people.

Never change the first string of a `_reason`. Reasons for roles, suspicions, recoveries and roll-outs are part of the
cell state, whose digest all servers compare. If two releases computed different bytes, the servers of a mixed cell
would detect diverged states and exit. Reasons also appear in events and JSON output, where code and scripts match them.

The second string is the text for people, and may change freely. A reason with `{fields}` is a template for
`str.format`.
"""

import re
from functools import cache

_DISPLAY: dict[str, str] = {}
"""The text for people, by recorded template."""
_FIELD = re.compile(r"\{(\w*)\}")
_FIELD_PATTERNS = {
    "domain": r"s\d+\.g\d+",
    "expected": r"\w+",
    "image": r"\S*",
    "kind": r"\w+",
    "reason": r".*",
    "role": r"\w+",
    "text": r".*",
}
"""What a field may contain; any other field is an integer. A `reason` is translated too, a `text` is not."""
_NESTING_MAX = 4
"""The cell nests reasons less deeply than this. Free text, such as an operator's, could otherwise exhaust the stack."""


def _reason(recorded: str, display: str = "") -> str:
    _DISPLAY[recorded] = display or recorded
    return recorded


# -- prefixes that code matches --------------------------------------------------------------------------------

PROVEN_FAULTY_PREFIX = "convicted"
DAMAGED_PREFIX = "damaged: "
BOOT_FAILED_PREFIX = "it could not be booted"
WRAPPER_FAILED = "the wrapper gave up"
"""Starts the reason when a domain reports its own failure. That is no evidence of misbehaviour."""

# -- computed by the cell state: why a domain has its role -------------------------------------------------------

BOOTSTRAPPED = _reason("start of the cell", "created when the cell was bootstrapped")
PROMOTED = _reason("promoted", "promoted to active")
DEMOTED = _reason("demoted", "demoted to passive")
OFFERED = _reason("offered in round {number}", "activated in round {number} because a request lacked equal votes")
TO_BE_FILLED = _reason("to be filled", "waiting for its state")
REPAIRED = _reason("repaired", "received its state in a repair")
NEXT_GENERATION = _reason("next generation, recovery {number}", "booted as a replacement in recovery {number}")
SWITCHED = _reason("recovery {number}", "changed role in recovery {number}")
SWITCHED_TO_IMAGE = _reason("recovery {number}: {image}", "took over with image {image} in recovery {number}")
REPLACED = _reason("replaced by {domain}")
REPLACED_SUSPECT = _reason("replaced by {domain}: {reason}", "replaced by {domain} after it was suspected: {reason}")
SERVER_LEFT = _reason("server {server} left", "server {server} left the cell")
SERVER_JOINED = _reason("server {server} joined", "server {server} joined the cell")
ABANDONED = _reason("given up", "retired because its server joins the cell without it")
PROVEN_FAULTY = _reason("convicted: {reason}", "proven faulty: {reason}")
EXECUTED_SKIPPED = _reason(
    "it was handed request {sequence}, which was skipped",
    "it may have executed request {sequence}, which was later skipped",
)
CLONED = _reason("cloned", "started on a copy of a clean disk")
SHARES_ORIGIN = _reason("shares its origin", "the other domain of its server started from the same clean disk")
STATE_DIFFERS = _reason("its state at {point} differs")
RESUMING = _reason("resumes with the disk of {domain}")
RESUMPTION_REVOKED = _reason("its server may no longer resume with its former disks")
RESUMPTION_FAILED = _reason("it could not resume: {text}")
BOOTED_AGAIN = _reason("booted again", "booted again from its disk")
BACK_AFTER_RESTART = _reason("back after a restart", "active after a cell restart")
RESTARTED_BEFORE_FILLED = _reason(
    "the cell stopped before it was filled", "the cell stopped before the domain had received its state"
)
CURSOR_BEYOND_LOG = _reason(
    "came back with cursor {cursor}, beyond the end of the order",
    "restarted with cursor {cursor}, which is beyond the end of the agreed log",
)
AHEAD_OF_HELD_REQUEST = _reason(
    "it was handed a request that is held, and too few others have executed it",
    "it claims to have executed a quarantined request that too few other domains have executed",
)
UNPROVEN = _reason(
    "its image has proven nothing, and no fault is tolerated",
    "its image is not yet validated, and the cell currently tolerates no fault",
)
ROLL_OUT_HALTED = _reason("roll-out halted: {reason}", "the roll-out was halted: {reason}")

# -- computed by the cell state: why a domain is suspected -------------------------------------------------------

VOTE_TIMED_OUT = _reason("no vote on {sequence} in time", "it did not vote on request {sequence} in time")
DISSENT = _reason("its results differ from the agreed ones")
READ_DIFFERS = _reason("it or another domain gave a wrong reply to the read that became request {sequence}")
IMAGE_UNWANTED = _reason("its image is not wanted any more", "it runs an image that its server no longer uses")

# -- computed by the cell state: why a recovery or roll-out halts, or continues without a server -----------------

SUCCESSOR_ENDED = _reason("{domain} ended before it could take over", "{domain} stopped before it could take over")
DOMAIN_ENDED = _reason("{domain} ended", "{domain} stopped")
CELL_STOPPED = _reason("the cell stopped")
LEFT_THE_CELL = _reason("it left the cell", "the server left the cell")
NO_FAULT_TOLERATED = _reason(
    "a server left, and no fault is tolerated", "a server left, so the cell tolerates no fault"
)
DOMAIN_SUSPECTED = _reason("{domain} is suspected: {reason}")
DOMAIN_CHANGED_ROLE = _reason("{domain} became {role}: {reason}")
DOMAIN_PROVEN_FAULTY = _reason("{domain} was {reason}")

# -- computed by the cell state: why a command is refused, or a roll-out waits -----------------------------------

NOT_OPEN = _reason("it is not open", "the request is already stable, or has not been ordered")
NO_FRESH_DOMAIN = _reason(
    "every domain has executed it, so skipping it would leave no state to go on from",
    "every domain may have executed the request, so skipping it would leave no usable state",
)
TOO_FEW_LEFT = _reason(
    "too few domains have not executed it for the cell to go on without the others",
    "skipping retires every domain that may have executed the request, and too few would remain",
)
MEMBERS_CHANGED = _reason(
    "servers left, joined or started again meanwhile; ask again",
    "a server left, joined or restarted in the meantime; repeat the command",
)
IS_STABLE = _reason(
    "it is stable on server {}, or may have been answered by one that has left or started again since",
    "the request is stable on server {}, or a server that has since left or restarted may have answered it",
)
OVERTAKEN = _reason(
    "another order about it came after this one", "a later command for the same request superseded this one"
)
VOIDED_AUTOMATICALLY = _reason(
    "this cell voids such a request by itself",
    "a cell with best-effort determinism discards such a request automatically",
)
IMAGE_ALREADY_RUNS = _reason(
    "every one of these servers runs that image already", "all of these servers already run that image"
)
NO_PASSIVE_REPLICAS = _reason(
    "without passive domains nobody would step in for a new image that is wrong",
    "this mode has no passive replicas that could take over from a faulty new image",
)
ROLL_OUT_IN_PROGRESS = _reason("roll-out {number} is under way", "roll-out {number} is in progress")
CELL_RESTARTING = _reason("the cell restarts", "the cell is restarting")
SERVER_ABSENT = _reason("server {server} is not in the cell")
IMAGE_UNKNOWN = _reason(
    "server {server} has not told which image its domains run",
    "server {server} has not yet reported which image its domains run",
)
WAITS_FOR_SERVER = _reason(
    "a server is away, and no fault is tolerated", "a server is out of the cell, so the cell tolerates no fault"
)
WAITS_FOR_ACTIVE = _reason("server {server} has no active domain")
WAITS_FOR_PASSIVE = _reason(
    "server {server} has no clean passive domain", "server {server} has no unsuspected passive replica"
)
WAITS_FOR_FILLING = _reason(
    "{domain}, which booted another image, is being filled",
    "{domain}, which booted another image, is receiving its state",
)
WAITS_FOR_JOINING = _reason(
    "{domain}, which booted another image, is to join the cell",
    "{domain}, which booted another image, is about to join the cell",
)

# -- proposed by a server: what a scrub has found ----------------------------------------------------------------

DISK_DAMAGED = _reason("damaged: disk: {text}", "its disk is damaged: {text}")
STATE_OUTVOTED = _reason("damaged: state at {point}", "its state at position {point} differs from the agreed one")

# -- proposed by a server: why a domain was stopped --------------------------------------------------------------

BOOT_FAILED = _reason("it could not be booted: {text}")
WRAPPER_ERROR = _reason("the wrapper gave up: {text}", "its wrapper reported a fatal error: {text}")
DISK_DELETED = _reason("its disk is deleted", "its disk was deleted")
DISK_EMPTY = _reason("the service has kept no state on the disk")
DISK_BEHIND_LOG = _reason(
    "its disk lacks numbers that the log here does not hold",
    "its disk is older than the oldest entry in its server's log",
)
STATE_FORMAT_TOO_OLD = _reason(
    "gives states in format {number} at most, those of this cell are in {limit}",
    "it supports state formats up to {number}, but the cell uses format {limit}",
)
BUFFER_EXCEEDED = _reason(
    "it takes no {kind}: {count} wait for it", "it fell too far behind: {count} {kind} are waiting for it"
)

# -- proposed by a server: how a domain violated the wrapper protocol --------------------------------------------

CURSOR_INVALID = _reason("claims cursor {cursor}", "it reported the invalid cursor {cursor}")
CURSOR_TOO_HIGH = _reason(
    "claims cursor {cursor}, at most {limit} is possible",
    "it reported cursor {cursor}, but at most {limit} is possible",
)
CURSOR_NOT_SYNCED = _reason(
    "booted with cursor {cursor}, but had synced {expected}",
    "it booted with cursor {cursor}, although it had synced its disk at {expected}",
)
WRONG_ANSWER = _reason("answered {sequence}, asked {expected}", "it answered request {sequence} (expected: {expected})")
WRONG_BATCH = _reason(
    "applied up to {sequence}, asked {expected}", "it confirmed updates up to {sequence} (expected: {expected})"
)
EARLY_BATCH = _reason(
    "applied up to {sequence} before it answered {expected}",
    "it confirmed updates up to {sequence} before it answered request {expected}",
)
SYNC_OUT_OF_RANGE = _reason(
    "synced up to {cursor}, handed up to {limit}, answered up to {sequence}",
    "it reported an unexpected sync at cursor {cursor} (sent up to {limit}, answered up to {sequence})",
)
WRONG_SYNC = _reason(
    "synced up to {cursor}, asked {expected}", "it reported a sync at cursor {cursor} (expected: {expected})"
)
WRONG_REWIND = _reason("rewound to {cursor} out of turn", "it reported an unexpected rewind to {cursor}")
UNREQUESTED = _reason("sent {kind} without being asked", "it sent an unrequested {kind} frame")
SNAPSHOT_TOO_LONG = _reason(
    "gave part {number} at {point}, beyond the end of the agreed state",
    "it sent part {number} of the snapshot at position {point}, beyond the end of the agreed state",
)
ANSWERS_TOO_LARGE = _reason(
    "its answers to open requests occupy {count} bytes",
    "its answers to requests that are not yet stable occupy {count} bytes",
)

# -- proposed by a server: why a recovery is aborted -------------------------------------------------------------

DONOR_ACTIVATED = _reason(
    "{domain} steps in, and cannot give its state meanwhile",
    "{domain} was activated and cannot send a snapshot while it executes requests",
)

# -- translated only ---------------------------------------------------------------------------------------------

# `core.faults`, `core.recovery`, `core.transfer` and `core.membership` word their own reasons. An entry carries such a
# text to every server, so releases may differ in it. These are the texts of release 0.1.0, which stored logs and
# cell states still contain.
_reason("request {sequence} exceeded the execution limit", "request {sequence} exceeded the execution time limit")
_reason("it was filled, and answers nothing any more", "it stopped responding after it had received its state")
_reason("server {server}, which was to join, has vanished", "server {server} became unreachable while it was joining")
_reason("a former life of its server has used its name", "an earlier process of its server had already used its name")
_reason("the cell can never take it in", "the cell can no longer accept it")
_reason("not needed any more", "it is no longer needed")
_reason("another image is wanted since it was booted", "its server changed to another image after it was booted")
_reason("it did not catch up to take over from {domain}", "it did not catch up in time to take over from {domain}")
_reason("the recovery ended before it was filled", "the recovery ended before the domain had received its state")
_reason("repair failed: {reason}", "the repair failed: {reason}")
_reason("its vote on {sequence} differs", "its vote on request {sequence} differs from the stable one")
_reason("its vote on {sequence} equivocates", "it cast two different votes on request {sequence}")
_reason("its state at {point} differs", "its snapshot at position {point} differs from the agreed one")
_reason(
    "no vote on {sequence}, which others have agreed on",
    "it did not vote on request {sequence}, which is already stable",
)
_reason("its state at {point} does not come in time", "it did not send its snapshot at position {point} in time")
_reason("it does not give its state in time", "it did not send its snapshot in time")
_reason("rewinding to {cursor} not confirmed in time", "it did not confirm the rewind to {cursor} in time")
_reason("updates up to {sequence} not confirmed in time", "it did not confirm the updates up to {sequence} in time")
_reason("its state is not on its disk in time", "it did not sync its state to disk in time")
_reason("nothing moved for {count} s", "no progress for {count} s")
_reason("more states differ than the bound allows", "more snapshots differ than the cell tolerates faults")
_reason("the states that were given differ, or are too few", "too few of the snapshots match")
_reason("states do not come in time", "the snapshots did not arrive in time")
_reason("no copy of the agreed state can be read", "no copy of the agreed snapshot can be read")
_reason("the fresh domain does not take its state in", "the new domain did not load its snapshot in time")
_reason("{domain} on {image}: {reason}", "{domain} on image {image}: {reason}")


def display_reason(reason: str) -> str:
    """Return a recorded reason in plain English. Unknown text, such as an operator's, is returned unchanged."""
    return _translate(reason, _NESTING_MAX)


def _translate(reason: str, levels_left: int) -> str:
    for pattern, display in _patterns() if levels_left else ():
        if found := pattern.fullmatch(reason):
            fields = found.groupdict()
            if "reason" in fields:
                fields["reason"] = _translate(fields["reason"], levels_left - 1)
            return display.format(*found.groups(), **fields)
    return reason


@cache
def _patterns() -> list[tuple[re.Pattern[str], str]]:
    return [(_pattern_of(recorded), display) for recorded, display in _DISPLAY.items()]


def _pattern_of(template: str) -> re.Pattern[str]:
    pieces = _FIELD.split(template)  # literal text and field names, alternating
    pattern = re.escape(pieces[0])
    for field, literal in zip(pieces[1::2], pieces[2::2], strict=True):
        content = _FIELD_PATTERNS.get(field, r"-?\d+")
        pattern += (f"(?P<{field}>{content})" if field else f"({content})") + re.escape(literal)
    return re.compile(pattern, re.DOTALL)
