"""Maps a sampled stack of a replica manager to a component. Does no I/O.

A stack belongs to the component of its innermost SPARE frame, so time in a library or system call is charged to the
caller. TLS (any frame in `ssl`) and encoding (modules that only encode) are separate components, regardless of the
caller. If the innermost SPARE frame is the one that runs the event loop, the stack is charged to the event loop and its
sockets.

py-spy samples threads that are running or waiting for a processor, and skips blocked threads. However, a thread can
block between py-spy's check and the sample. Such a stack is discarded if its innermost frame is listed in `WAITS`.
Waits outside Python code cannot be recognized.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

TLS, EVENT_LOOP, OTHER = "TLS", "event loop, sockets", "other"
PLACES: Sequence[tuple[str, str]] = (
    ("agreement/paxos/records.py", "encoding"),
    ("agreement/paxos/messages.py", "encoding"),
    ("agreement/changes.py", "encoding"),
    ("replica_manager/server/peers/codec.py", "encoding"),
    ("replica_manager/core/cell/entries/", "encoding"),
    ("replica_manager/protocol/framed_messages.py", "encoding"),
    ("exec_wrapper/protocol/framing.py", "encoding"),
    ("agreement/", "agreement"),
    ("replica_manager/server/storage/stable_log.py", "log on disk"),
    ("replica_manager/server/storage/storage_worker.py", "log on disk"),
    ("replica_manager/server/peers/messaging.py", "manager's shell"),
    ("replica_manager/server/ordering/agreement_events.py", "manager's shell"),
    ("replica_manager/server/peers/", "links to members"),
    ("replica_manager/server/ordering/", "agreement's shell"),
    ("replica_manager/intake/", "intake"),
    ("replica_manager/core/admission/", "intake"),
    ("replica_manager/core/reads/", "unordered reads"),
    ("replica_manager/core/voting/", "voting"),
    ("replica_manager/core/cell/", "cell state"),
    ("replica_manager/server/domains/", "wrapper link"),
    ("exec_wrapper/", "wrapper link"),
    ("replica_manager/core/execution/update_buffer.py", "updates"),
    ("replica_manager/core/execution/retention.py", "updates"),
    ("replica_manager/core/execution/", "feeds, request log"),
    ("replica_manager/core/transfer/", "faults, recovery"),
    ("replica_manager/core/membership/", "faults, recovery"),
    ("replica_manager/core/faults/", "faults, recovery"),
    ("replica_manager/core/recovery/", "faults, recovery"),
    ("replica_manager/system/event_loop.py", EVENT_LOOP),
    ("replica_manager/server/replica.py", "manager's shell"),
    ("replica_manager/", "manager's core"),
)
"""Path prefixes and their components. The first match wins. The component names identify rows in `report.json`."""
COMPONENTS = tuple(dict.fromkeys([*(component for _, component in PLACES), TLS, OTHER]))
WAITS = (
    ("EpollSelector.select", "/selectors.py"),
    ("Condition.wait", "/threading.py"),
    ("_worker", "/concurrent/futures/thread.py"),
    ("StorageWorker._take_waiting", "/storage_worker.py"),
)
"""The innermost frames of a blocked thread, as function name and file name suffix."""
_FRAME = re.compile(r"(?P<function>.*) \((?P<file>.*?)(?::\d+)?\)")


class Frame(NamedTuple):
    """A function and its source file."""

    function: str
    file: str


Classify = Callable[[Sequence[Frame]], str]
"""A function that returns the component of a stack."""


class Sampled(NamedTuple):
    """A stack and how often it was seen."""

    frames: tuple[Frame, ...]
    """Outermost first."""
    times: int


def parse(text: str) -> list[Sampled]:
    """Parse py-spy's raw format. Each line is `frame;frame;… count`, and each frame is `function (file:line)`.

    Raises:
        ValueError: a line does not end with a count.
    """
    found = []
    for line in text.splitlines():
        stack, _, count = line.rpartition(" ")
        matches = [_FRAME.fullmatch(frame) for frame in stack.split(";")]
        found.append(Sampled(tuple(Frame(m["function"], m["file"]) for m in matches if m), int(count)))
    return found


def is_waiting(frames: Sequence[Frame]) -> bool:
    """Return whether the stack is that of a blocked thread."""
    function, file = frames[-1]
    return any(function == waiting and file.endswith(end) for waiting, end in WAITS)


def component_of(frames: Sequence[Frame], root: str) -> str:
    """Return the component of a stack. `root` is the directory that contains SPARE's packages, with a final slash."""
    if any(frame.file.endswith("/ssl.py") for frame in frames):
        return TLS
    for frame in reversed(frames):
        if frame.file.startswith(root):
            place = frame.file.removeprefix(root)
            component = next((name for start, name in PLACES if place.startswith(start)), None)
            if component is not None:
                return component
    return OTHER


def shares(samples: Iterable[Sampled], classify: Classify) -> dict[str, float]:
    """Return each component's share of the samples, largest first. Samples of blocked threads are ignored."""
    counts: Counter[str] = Counter()
    for frames, times in samples:
        if frames and not is_waiting(frames):
            counts[classify(frames)] += times
    total = sum(counts.values())
    return {component: count / total for component, count in counts.most_common()}
