"""The findings of a rehearsal, and their explanations. No I/O."""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Final, NamedTuple

from exec_wrapper.stores.files.names import is_data

DIAGNOSTIC: Final = "diagnostic"
"""The name of the instance that repeats single requests after restarts."""
KEPT: Final = "kept"
"""The name of the instance that runs a replaceable server as a kept one."""
FILES_MAX: Final = 50
"""The maximum number of files that one finding remembers."""
ERROR_REQUESTS_MAX: Final = 5
"""The maximum number of requests that are listed for one error status."""


class Explanation(NamedTuple):
    """What a cause means, and what the operator can do."""

    summary: str
    remedy: str


class Cause(Enum):
    """Why instances differ, or which limitation of SPARE affects a service. The values appear in the JSON output."""

    CLOCK = "real-clock"
    RANDOM = "randomness"
    MEMORY = "state-in-memory"
    ORDER = "unspecified-order"
    PROCESS = "process-identity"
    STATIC_BINARY = "static-binary"
    UNLISTED_FILE = "unlisted-file"
    BACKGROUND = "background-work"
    UNCAPTURED = "uncaptured-change"
    OUTSIDE_CALL = "outside-call"
    FAILED_REQUEST = "failed-request"
    FAILURE = "instance-failure"
    COVERAGE = "low-coverage"
    FRAMING = "reply-framing"
    DURATION = "measured-duration"
    UNFINISHED = "unfinished-work"
    WARM_UP = "failed-warm-up"
    START_TIME = "start-time"
    FIRST_REQUEST = "first-request"
    ADDRESSES = "address-order"
    WORKERS = "several-workers"
    NOT_REPLACEABLE = "not-replaceable"
    UNCONFIRMED = "not-confirmed"
    REFUSED_WRITE = "refused-write"
    DAEMON = "daemon-cannot-run"
    STREAM = "refused-stream"

    @property
    def explanation(self) -> Explanation:
        """The text for operators."""
        return _EXPLANATIONS[self]


_KEEP: Final = 'Write server = "kept", and remove any `reads`.'
_EXPLANATIONS = {
    Cause.CLOCK: Explanation(
        "the service reads the real time instead of the agreed time",
        "Use the language's clock functions. /proc and processes without the shim report the real time.",
    ),
    Cause.RANDOM: Explanation(
        "random data that does not come from the request's seed",
        "If the service makes up a key for cookies or form tokens when it starts, give it a fixed one with "
        "`secrets` and `secret_environment`. "
        "Otherwise use the system's random source in each request: the shim cannot control generators seeded at "
        "start, /proc or SQL UUID(). If the page is not needed, list it under `refuse`.",
    ),
    Cause.MEMORY: Explanation(
        "the service keeps state in memory between requests",
        f"{_KEEP} Or move sessions, counters and caches into the database or a `state` directory.",
    ),
    Cause.ORDER: Explanation(
        "the same items appear in a different order",
        "If the service has a cache in memory, switch it off. In your own code, "
        "add an ORDER BY on a unique key, or sort the set.",
    ),
    Cause.PROCESS: Explanation(
        "the output contains a memory address",
        "Turn off debug output, and do not print objects that have no string representation.",
    ),
    Cause.STATIC_BINARY: Explanation(
        "a static program, or a Go program that the build has not changed, ignores the agreed time and random stream",
        "Use a dynamically linked program, unless this one needs neither time nor randomness and writes no state.",
    ),
    Cause.UNLISTED_FILE: Explanation(
        "the service writes a file outside its `state` directories",
        "Add the directory to `state`, or the file to `state_exclude` if the service can lose it. "
        "Otherwise a cell refuses the request, except for a log, a cache or a temporary file.",
    ),
    Cause.BACKGROUND: Explanation(
        "a thread or process changes the state after its request has finished",
        f"A cell undoes such a change, and then refuses further writes. {_KEEP}",
    ),
    Cause.NOT_REPLACEABLE: Explanation(
        "the server changes a store outside a request, so it cannot be replaced between two",
        f"{_KEEP} If the file is not needed, list it under `state_exclude`.",
    ),
    Cause.UNCONFIRMED: Explanation(
        "the timers of the replaceable server could not be examined",
        "Make sure that it has no timer or thread that writes. A cell refuses further writes once one has.",
    ),
    Cause.REFUSED_WRITE: Explanation(
        "a cell refuses the request, because it creates, changes or removes a file outside the stores",
        "Add the directory to `state`, or the file to `state_exclude` if the service can lose it.",
    ),
    Cause.DAEMON: Explanation(
        "a background process does not do its work in a cell", "See docs/reference/background.md#what-cannot-run."
    ),
    Cause.STREAM: Explanation(
        "only a kept server with threads or an event loop has WebSockets and event streams",
        f"{_KEEP} For PHP and other presets with one worker, that is not enough. "
        "If the site works without the stream, list it under `refuse`.",
    ),
    Cause.UNCAPTURED: Explanation(
        "the state changed, but no update contains the change",
        "Close memory-mapped files before the request ends.",
    ),
    Cause.OUTSIDE_CALL: Explanation(
        "the service makes a call that no rule allows",
        "Add an [[outside]] rule, or switch the feature off. Until then, the call always fails in a cell.",
    ),
    Cause.FAILED_REQUEST: Explanation(
        "the adapter answered with an error in place of the service",
        "Fix the page, or list it under `refuse`.",
    ),
    Cause.FAILURE: Explanation("an instance has failed", "Inspect the service with `spare service shell`."),
    Cause.COVERAGE: Explanation(
        "the replay may not have reached the intended pages",
        "Capture the traffic on a new site with the same secrets, or pass the state it started from with --state.",
    ),
    Cause.FRAMING: Explanation(
        "the content is equal, but it is cut into different packets", 'Write framing = ["git"] under [replies].'
    ),
    Cause.DURATION: Explanation(
        "the reply reports how long the request took",
        "List the header in drop_headers under [replies]. If the duration is in the body, switch it off.",
    ),
    Cause.START_TIME: Explanation(
        "the result contains a time that the process keeps in memory, such as that of its start",
        "Switch off the feature that shows this time.",
    ),
    Cause.UNFINISHED: Explanation(
        "the request leaves a process or thread behind that does not finish, so it is undone",
        f"{_KEEP} Or start the process as a [[daemon]]. If it is only slow, raise request_timeout_s.",
    ),
    Cause.FIRST_REQUEST: Explanation(
        "a newly started process makes a change that an older one does not",
        f"{_KEEP} Or make the change in a [[step]]. If this is a log, send it to standard error.",
    ),
    Cause.ADDRESSES: Explanation(
        "the result depends on memory addresses, as the order of a set of objects does", "Sort the set."
    ),
    Cause.WORKERS: Explanation(
        "several workers take turns, and each has its own memory", "Start the application with one worker."
    ),
    Cause.WARM_UP: Explanation(
        "a warm-up request fails, and so would `spare deploy`", "`spare service get --full-log` shows the cause."
    ),
}


class Difference(NamedTuple):
    """One value that differs between the warm instance and another one."""

    place: str
    """`reply body`, `reply head`, or a store's label for a row or file."""
    expected: bytes | None
    """The warm instance's value; None if it has no such row or file."""
    actual: bytes | None

    @property
    def offset(self) -> int:
        """The position of the first differing byte."""
        first, second = self.expected or b"", self.actual or b""
        low, high = 0, min(len(first), len(second))
        while low < high:
            middle = (low + high + 1) // 2
            low, high = (middle, high) if first[low:middle] == second[low:middle] else (low, middle - 1)
        return low


class Excerpt(NamedTuple):
    """The bytes around the first differing byte of a `Difference`."""

    place: str
    offset: int
    start: int
    """The offset of the excerpts within the full values."""
    expected: bytes | None
    actual: bytes | None

    @classmethod
    def of(cls, difference: Difference, before: int = 16, after: int = 48) -> Excerpt:
        """Shorten a difference to the part that a report shows."""
        place, expected, actual = difference
        offset = difference.offset
        start, end = max(offset - before, 0), offset + after
        return cls(place, offset, start, expected and expected[start:end], actual and actual[start:end])


@dataclass
class Finding:
    """A divergence or a warning."""

    cause: Cause
    number: int
    """The number of the request, counted from 1; 0 if the finding is not about one request."""
    request: str
    """The request's method and target."""
    evidence: str = ""
    instances: list[str] = field(default_factory=list)
    """The instances that differ from the warm one. The excerpts come from the first of them."""
    excerpts: list[Excerpt] = field(default_factory=list)
    subjects: list[str] = field(default_factory=list)
    """The files, tables and parts of the reply that it is about, without their numbers. The main one is first."""
    detail: str = ""
    """Tells findings about one subject apart. It is the same in every rehearsal."""
    files: list[str] = field(default_factory=list)
    """Paths as the application sees them."""
    repeats: list[int] = field(default_factory=list)
    """The numbers of the other requests that have shown it."""
    sightings: set[tuple[str, int]] = field(default_factory=set)
    """Each instance and step that has shown it. A *step* is a client's request with its calls and jobs."""
    cure: str = ""
    """The settings with which it has disappeared."""

    @property
    def subject(self) -> str:
        """The main subject, or an empty text."""
        return self.subjects[0] if self.subjects else ""

    @property
    def symptom(self) -> tuple[str, str]:
        """Equal for the repetitions of a finding, whatever cause is later found for it."""
        return self.subject, self.detail

    @property
    def unlisted_data(self) -> list[str]:
        """The files outside the stores that are not named like logs, caches or temporary files."""
        if self.cause is Cause.REFUSED_WRITE:
            return self.files
        return list(filter(is_data, self.files)) if self.cause is Cause.UNLISTED_FILE else []

    def resembles(self, other: Finding) -> bool:
        """Return whether a finding of another rehearsal with the same requests may be this one."""
        shared_steps = {step for _, step in self.sightings} & {step for _, step in other.sightings}
        is_same_kind = bool(self.instances) == bool(other.instances)
        return self.symptom == other.symptom or bool(is_same_kind and shared_steps and self.subject in other.subjects)

    def absorb(self, other: Finding) -> None:
        """Count another finding as a repetition of this one."""
        self.instances = list(dict.fromkeys(self.instances + other.instances))
        self.subjects = list(dict.fromkeys(self.subjects + other.subjects))[:FILES_MAX]
        self.files = list(dict.fromkeys(self.files + other.files))[:FILES_MAX]
        self.repeats = sorted({*self.repeats, *other.repeats, other.number} - {self.number})
        self.sightings = self.sightings | other.sightings


def refusal_hint(request: str, errors: Iterable[str]) -> str:
    """Suggest the rule for a request that would make all other clients wait. `errors` are the adapter's names."""
    method, _, target = request.partition(" ")
    if not (target.startswith("/") and {"service-timeout", "endless-reply"}.intersection(errors)):
        return ""
    path = re.escape(target.partition("?")[0]).replace("'", r"\x27")
    return f"; other clients wait for each such request, unless you add refuse = ['{method} ^{path}(\\?|$)']"


def grouped(findings: Iterable[Finding]) -> list[Finding]:
    """Return one finding for all that have the same cause, subject and cure."""
    groups: dict[object, Finding] = {}
    for finding in findings:
        key = finding.cause, finding.subject or finding.evidence, finding.cure
        groups.setdefault(key, replace(finding)).absorb(finding)
    return list(groups.values())


class Outcome(NamedTuple):
    """What a client's request has done on the warm instance."""

    number: int
    request: str
    status: int
    has_written: bool
    wording: bytes = b""
    """A digest of the reply's body, which ignores generated tokens, numbers and the order of the words."""
    is_asked: bool = True
    """False if no client has asked for a reply or a change: for a kept server's run, or a long poll without a reply."""

    @property
    def is_safe(self) -> bool:
        """Whether its method only asks to read (RFC 9110, section 9.2.1)."""
        return self.request.startswith(("GET ", "HEAD ", "OPTIONS ", "PROPFIND "))

    @property
    def is_change(self) -> bool:
        """Whether the client has asked for a change, and the service has accepted it."""
        return self.is_asked and not self.is_safe and self.status < 400


@dataclass
class Contact:
    """All mail from one sender, or all calls with one method and URL."""

    kind: str
    """`mail`, the kind of the call's rule, or `call` if it has none."""
    target: str
    """The sender, or the method and the URL without its query."""
    rule: str
    """The item of `senders`, or the `url` of the rule, that allows it. Empty if none does."""
    number: int
    """The first request that caused it; 0 for the start and the warm-up."""
    count: int = 0


@dataclass
class Result:
    """The outcome of a rehearsal."""

    service: str = ""
    request_count: int = 0
    write_count: int = 0
    statuses: dict[int, int] = field(default_factory=dict)
    """How often the warm instance answered with each status."""
    divergences: list[Finding] = field(default_factory=list)
    warnings: list[Finding] = field(default_factory=list)
    is_complete: bool = True
    """False if the rehearsal stopped early: after too many divergences, repeated failures, or Ctrl-C."""
    error_requests: dict[int, list[str]] = field(default_factory=dict)
    """For each status of 400 or more, the first few different requests that got it."""
    methods: dict[str, int] = field(default_factory=dict)
    """The number of requests with each HTTP method."""
    store_writes: dict[str, int] = field(default_factory=dict)
    """For each store that the description lists, the number of requests that changed it."""
    daemon_writes: dict[str, int] = field(default_factory=dict)
    """For each daemon, the number of its runs that changed the state."""
    contacts: list[Contact] = field(default_factory=list)
    missing_rules: str = ""
    """The lines of `service.toml` that would allow the contacts that have no rule."""
    outcomes: list[Outcome] = field(default_factory=list)
    """One for each step of the traffic. The requests that the rehearsal adds at its end have none."""
    compared: set[tuple[str, int]] = field(default_factory=set)
    """Each instance and step that could have shown a finding."""
    is_kept: bool = False
    """Whether the server is kept."""
    own_write_count: int = 0
    """The number of runs in which a kept server has changed the state without a request."""
    forgotten_pages: list[str] = field(default_factory=list)
    """The requests to which a kept server has given another reply after a graceful restart."""
    disposable_stores: list[str] = field(default_factory=list)
    """The stores that the traffic need not write to: those for logs and caches, and those that `excuse` has added."""

    @property
    def problems(self) -> list[Finding]:
        """The divergences and the warnings."""
        return self.divergences + self.warnings

    @property
    def failure_count(self) -> int:
        """The number of requests that got a server error. 501 only says that the service lacks a feature."""
        return sum(count for status, count in self.statuses.items() if status >= 500 and status != 501)

    @property
    def unwritten_stores(self) -> list[str]:
        """The stores about which the rehearsal has shown nothing."""
        return [name for name, count in self.store_writes.items() if not count and name not in self.disposable_stores]

    @property
    def doubts(self) -> list[str]:
        """Why the service is not shown to be ready, apart from divergences and an early stop."""
        causes = {warning.cause for warning in self.warnings}
        asked = [outcome for outcome in self.outcomes if outcome.is_asked]
        unsafe = [outcome for outcome in asked if not outcome.is_safe]
        doubts = []
        if self.failure_count:
            doubts.append(f"{self.failure_count} of the requests failed with a server error.")
        elif causes & {Cause.FAILED_REQUEST, Cause.UNFINISHED}:
            doubts.append("SPARE had to undo a request.")
        if Cause.STREAM in causes:
            doubts.append("A WebSocket or an event stream was refused.")
        if Cause.WARM_UP in causes:
            doubts.append("The warm-up failed.")
        if Cause.DAEMON in causes:
            doubts.append("Some background work cannot run.")
        if any(warning.unlisted_data for warning in self.warnings):
            doubts.append("A cell would refuse the requests that write outside the stores.")
        if Cause.UNCONFIRMED in causes:
            doubts.append("The server is not shown to be replaceable.")
        if Cause.COVERAGE in causes:
            doubts.append("The replay got other statuses than the recorded session.")
        if self.is_complete and not any(outcome.status < 300 or outcome.is_change for outcome in asked):
            doubts.append("No client's request succeeded.")
        if unsafe and not any(outcome.is_change for outcome in unsafe):
            doubts.append("The service refused every request for a change.")
        if self.unwritten_stores:
            doubts.append(
                f"No request wrote to {', '.join(self.unwritten_stores)}. Most divergences are in writes: "
                "use the service through --listen, or name a directory that is seldom written with "
                "--rarely-written. A directory that is only read need not be replicated: "
                "remove it from `state`, and name it in `state_exclude` if it is an image's volume."
            )
        return doubts

    @property
    def is_ready(self) -> bool:
        """Whether the traffic has exercised the service, and nothing has diverged, failed or been lost."""
        return self.is_complete and not (self.divergences or self.doubts)

    def excuse(self, paths: Iterable[str]) -> None:
        """Do without a write to these file stores, which are given by their paths or their names."""
        self.disposable_stores = [*self.disposable_stores, *(path.strip("/").replace("/", "-") for path in paths)]

    def record_status(self, status: int, request: str) -> None:
        """Count a reply of the warm instance."""
        self.statuses = dict(sorted({**self.statuses, status: self.statuses.get(status, 0) + 1}.items()))
        if status >= 400:
            listed = self.error_requests.setdefault(status, [])
            if len(listed) < ERROR_REQUESTS_MAX and request not in listed:
                listed.append(request)
