"""Turns a segment of the archive into the frames that take a domain through it. Pure."""

from collections.abc import Iterator

from exec_wrapper.protocol.wire import SEED_BYTES, ApplyUpdates, Execute
from replica_manager.config.schema import Config
from replica_manager.records.archive.segment import Kind, Segment

BATCH_UPDATES, BATCH_BYTES = 1000, 4 * 1024 * 1024
UPDATE_OVERHEAD_BYTES = 12


def batch_bytes(config: Config) -> int:
    """Return the `bytes_max` for `frames_of`."""
    return min(BATCH_BYTES, config.limits.frame_bytes_max // 2)


def frames_of(segment: Segment, bytes_max: int) -> Iterator[ApplyUpdates | Execute]:
    """Yield the feed that takes a domain through a segment. Only a single update may exceed `bytes_max`."""
    previous, batch, size = segment.after, list[tuple[int, bytes]](), 0
    for kind, sequence, time_us, _, data in segment.records:
        if batch and (kind is Kind.REQUEST or len(batch) >= BATCH_UPDATES or size + len(data) > bytes_max):
            yield ApplyUpdates(previous, batch[-1][0], tuple(batch))
            previous, batch, size = batch[-1][0], [], 0
        if kind is Kind.REQUEST:
            yield Execute(previous, sequence, time_us, data[:SEED_BYTES], data[SEED_BYTES:])
            previous = sequence
        else:
            batch.append((sequence, data))
            size += len(data) + UPDATE_OVERHEAD_BYTES
    if previous < segment.through:
        yield ApplyUpdates(previous, segment.through, tuple(batch))
