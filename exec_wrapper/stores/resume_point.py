"""The file that lets a start keep its databases and skip their part of the journal.

It names a cursor that the journal has reached, and each database's mark at that cursor (see `ResumableStore`). A start
returns the databases to their marks, and applies the journal's updates from that cursor on. The other stores are
rebuilt, so the file also lists the spans of the journal that concern them.

The file is only a shortcut. If it is missing, is damaged or belongs to another journal, all stores are rebuilt.

A *closed disk* has a second such file, `CLOSED_FILE`. It is written when the servers have shut down and all files are
synced, and has the notes of all stores that can be kept then (see `ClosableStore`) in place of marks. It is true only
until something changes, so a start deletes it first.
"""

import json
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from exec_wrapper.service_adapter import SequencedUpdate
from exec_wrapper.stores.journal import START, Journal, Position, Span, replace_file
from exec_wrapper.stores.service_encoding import is_record, split_update, store_named_by

RESUME_FILE, CLOSED_FILE = "resume-point", "closed-point"
_GAP_BYTES_MIN = 1 << 18
"""Spans that are closer are joined. That limits their number to about 4,000 per GiB of journal."""


class Marks(NamedTuple):
    """The marks of the databases that can resume."""

    cursor: int
    by_store: dict[str, str]


class ResumePoint(NamedTuple):
    """The content of `RESUME_FILE`."""

    marks: Marks
    snapshot_end: Position
    tail: Position
    """The end of the journal's last commit at or below the cursor of the marks. A start reads all that follows."""
    spans: list[Span]
    """What the stores without a mark need of the journal before `tail`."""
    extra_bytes: int = 0
    """Only on a closed disk: the sum of `WeighingStore.extra_bytes` over the journal's updates."""


def locate(marks: Marks, journal: Journal, names: Sequence[str], previous: ResumePoint | None) -> ResumePoint:
    """Return the resume point for `marks`. Only what follows the `previous` point of the same journal is read."""
    tail, spans = START, []
    if previous is not None and previous.marks.by_store.keys() == marks.by_store.keys():
        tail, spans = previous.tail, list(previous.spans)
    store = ""
    for span, item in journal.scan(tail):
        if isinstance(item, int):
            if item > marks.cursor:
                break
            tail = span.end
        elif isinstance(item, SequencedUpdate):
            if split_update(item.update, names).keys() - marks.by_store.keys():
                _add(spans, span)
        else:
            store = store_named_by(item) or store
            if not (is_record(item) and store in marks.by_store):
                _add(spans, span)
    assert tail != START, "the marks are older than the journal's snapshot"
    spans = [Span(start, min(end, tail)) for start, end in spans if start < tail]
    return ResumePoint(marks, journal.snapshot_end, tail, spans)


def _add(spans: list[Span], span: Span) -> None:
    if spans and span.start.offset - spans[-1].end.offset < _GAP_BYTES_MIN:
        span = Span(spans.pop().start, span.end)
    spans.append(span)


def write_point(path: Path, point: ResumePoint) -> None:
    """Replace the file atomically and durably."""
    text = json.dumps(point if point.extra_bytes else point[:-1]).encode()
    replace_file(path, b"%d %s" % (zlib.crc32(text), text))


def read_point(path: Path) -> ResumePoint | None:
    """Return None if the file is missing or damaged."""
    try:
        checksum, _, text = path.read_bytes().partition(b" ")
    except OSError:
        return None
    if not text or checksum != b"%d" % zlib.crc32(text):
        return None
    marks, snapshot_end, tail, spans, *rest = json.loads(text)
    spans = [Span(Position(*start), Position(*end)) for start, end in spans]
    return ResumePoint(Marks(*marks), Position(*snapshot_end), Position(*tail), spans, *rest)
