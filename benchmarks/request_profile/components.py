"""Which component of a manager a sampled stack belongs to.  Pure.

A stack belongs to the component of its innermost frame in the product: a library or a system call counts for who
calls it.  Two things are asked for wherever they are called from: TLS (a frame in `ssl`), and encoding (a
module that does nothing else).  What runs below no product frame but the one that runs the event loop is the event loop
with its sockets.

A sample is taken of threads that run, or could if a processor were free; a thread that waits is asleep.  It may have
gone to sleep since the kernel was asked: such a stack is known by the call that it waits in, as far as that is
Python's, and counts for nobody.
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
    ("exec_wrapper/protocol/encoding.py", "encoding"),
    ("exec_wrapper/protocol/framing.py", "encoding"),
    ("agreement/", "agreement"),
    ("replica_manager/server/storage/stable_log.py", "log on disk"),
    ("replica_manager/server/storage/storage_worker.py", "log on disk"),
    ("replica_manager/server/peers/", "links to members"),
    ("replica_manager/server/ordering/", "agreement's shell"),
    ("replica_manager/intake/", "intake"),
    ("replica_manager/core/admission/", "intake"),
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
"""Beginnings of paths, the first that fits counts."""
COMPONENTS = tuple(dict.fromkeys([*(component for _, component in PLACES), TLS, OTHER]))
WAITS = (
    ("EpollSelector.select", "/selectors.py"),
    ("Condition.wait", "/threading.py"),
    ("_worker", "/concurrent/futures/thread.py"),
    ("StorageWorker._take_waiting", "/storage_worker.py"),
)
"""Innermost frames in which Python waits: function, end of the file's name."""
_FRAME = re.compile(r"(?P<function>.*) \((?P<file>.*?)(?::\d+)?\)")


class Frame(NamedTuple):
    """A function and the source file that it is in."""

    function: str
    file: str


Classify = Callable[[Sequence[Frame]], str]
"""Names the component of a stack."""


class Sampled(NamedTuple):
    """A stack and how often it was seen."""

    frames: tuple[Frame, ...]
    """Outermost first."""
    times: int


def parse(text: str) -> list[Sampled]:
    """Read py-spy's raw format: `frame;frame;… count` per line, a frame being `function (file:line)`.

    Raises:
        ValueError: a line is something else.
    """
    found = []
    for line in text.splitlines():
        stack, _, count = line.rpartition(" ")
        matches = [_FRAME.fullmatch(frame) for frame in stack.split(";")]
        found.append(Sampled(tuple(Frame(m["function"], m["file"]) for m in matches if m), int(count)))
    return found


def is_waiting(frames: Sequence[Frame]) -> bool:
    """Whether the thread waits."""
    function, file = frames[-1]
    return any(function == waiting and file.endswith(end) for waiting, end in WAITS)


def component_of(frames: Sequence[Frame], root: str) -> str:
    """Return the component of a stack; `root` is the directory of the checkout, with a slash at its end."""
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
    """Return the share of every component in the samples that do not wait, the largest first."""
    counts: Counter[str] = Counter()
    for frames, times in samples:
        if frames and not is_waiting(frames):
            counts[classify(frames)] += times
    total = sum(counts.values())
    return {component: count / total for component, count in counts.most_common()}
