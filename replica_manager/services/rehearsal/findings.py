"""The findings of a rehearsal, and their explanations. No I/O."""

from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple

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

    @property
    def explanation(self) -> Explanation:
        """The text for operators."""
        return _EXPLANATIONS[self]


_EXPLANATIONS = {
    Cause.CLOCK: Explanation(
        "the service reads the real time instead of the agreed time",
        "Use the language's clock functions. /proc and processes without the shim report the real time.",
    ),
    Cause.RANDOM: Explanation(
        "random data that does not come from the request's seed",
        (
            "Use the system's random source in each request. The shim cannot control generators seeded at process "
            "start, /proc or SQL UUID(). If the page is not needed, list it under `refuse`."
        ),
    ),
    Cause.MEMORY: Explanation(
        "the service keeps state in memory between requests",
        (
            "Move sessions and caches into the database or a `state` directory. If the service can lose what it keeps, "
            'write restart_after = "write" or "request".'
        ),
    ),
    Cause.ORDER: Explanation(
        "the same items appear in a different order",
        (
            'If the service has a cache in memory, switch it off or write restart_after = "request". In your own code, '
            "add an ORDER BY on a unique key, or sort the set."
        ),
    ),
    Cause.PROCESS: Explanation(
        "the output contains a memory address",
        "Turn off debug output, and do not print objects that have no string representation.",
    ),
    Cause.STATIC_BINARY: Explanation(
        "a static or Go program runs, which ignores the agreed time and random stream",
        "Use a dynamically linked program, unless this one needs neither time nor randomness and writes no state.",
    ),
    Cause.UNLISTED_FILE: Explanation(
        "the service writes a file outside its `state` directories",
        "Add the directory to `state`, unless the service can lose the file at any time.",
    ),
    Cause.BACKGROUND: Explanation(
        "a thread or process changes the state after its request has finished",
        "Do the work inside the request, or in a [[periodic]] job. A cell undoes such a change, so it is lost.",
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
        "a header reports how long the request took", "List the header in drop_headers under [replies]."
    ),
    Cause.START_TIME: Explanation(
        "the result contains a time that the process keeps in memory, such as that of its start",
        "If it is in a header, list that in drop_headers under [replies]. Otherwise switch the feature off.",
    ),
    Cause.UNFINISHED: Explanation(
        "the request leaves a process or thread behind that does not finish, so it is undone",
        "Switch the daemon off, start it as a [[process]], or raise request_timeout_s.",
    ),
    Cause.WARM_UP: Explanation(
        "a warm-up request fails, and so would `spare cell up`", "`spare service get --full-log` shows the cause."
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
    def of(cls, difference: Difference, before: int = 16, after: int = 48) -> "Excerpt":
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
    """False if the rehearsal stopped early: after too many divergences, or because an instance kept failing."""
    error_requests: dict[int, list[str]] = field(default_factory=dict)
    """For each status of 400 or more, the first few different requests that got it."""
    methods: dict[str, int] = field(default_factory=dict)
    """The number of requests with each HTTP method."""
    store_writes: dict[str, int] = field(default_factory=dict)
    """For each store that the description lists, the number of requests that changed it."""
    contacts: list[Contact] = field(default_factory=list)
    missing_rules: str = ""
    """The lines of `service.toml` that would allow the contacts that have no rule."""

    @property
    def unwritten_stores(self) -> list[str]:
        """The stores about which the rehearsal has shown nothing."""
        return [name for name, count in self.store_writes.items() if not count]

    @property
    def is_ready(self) -> bool:
        """Whether every store was written, nothing diverged, and the adapter had to fail no request."""
        has_failed = any(one.cause in (Cause.FAILED_REQUEST, Cause.UNFINISHED, Cause.WARM_UP) for one in self.warnings)
        return self.is_complete and not (self.divergences or has_failed or self.unwritten_stores)

    def record_status(self, status: int, request: str) -> None:
        """Count a reply of the warm instance."""
        self.statuses = dict(sorted({**self.statuses, status: self.statuses.get(status, 0) + 1}.items()))
        if status >= 400:
            listed = self.error_requests.setdefault(status, [])
            if len(listed) < ERROR_REQUESTS_MAX and request not in listed:
                listed.append(request)
