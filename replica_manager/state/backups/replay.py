"""Builds the state at a point of the archive: a fresh instance loads a base, applies updates and gives a snapshot."""

import contextlib
import itertools
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from exec_wrapper.protocol.nfs.payloads import is_refused_change
from exec_wrapper.protocol.sql.signing import is_refused_write
from exec_wrapper.protocol.wire import SEED_BYTES
from replica_manager.config.schema import Config
from replica_manager.records.archive.segment import ArchiveError, Kind, Record
from replica_manager.records.events.wording import counted
from replica_manager.records.processes import Reporter
from replica_manager.records.state_files.state_disk import OpenStateFile, StateFileWriter
from replica_manager.services.wrapper_client import WrapperClient
from replica_manager.state.backups.catalog import Plan
from replica_manager.state.backups.repository import Repository
from replica_manager.state.backups.scratch import Content
from replica_manager.state.loading import fresh_instance, require_loads

BATCH_UPDATES, BATCH_BYTES = 1000, 4 * 1024 * 1024


class Replayed(NamedTuple):
    """A state file at a point of the archive."""

    path: Path
    digest: str
    change_count: int
    """How many changes it has beyond its base."""
    last: Record | None
    excluded: Record | None
    """The last change that it includes, and the first one that it does not, if these were read."""


class _Changes:
    """Iterates over the changes of a plan, and remembers where they have ended."""

    def __init__(self, repository: Repository, plan: Plan) -> None:
        self._records, self._plan = repository.records(plan.volumes, *plan.base.end), plan
        self.count = 0
        self.last: Record | None = None
        self.excluded: Record | None = None

    def __iter__(self) -> Iterator[Record]:
        _, _, point, time_us = self._plan
        for record in self._records:
            if record.sequence >= point or (time_us is not None and record.time_us >= time_us):
                self.excluded = record
                return
            self.count, self.last = self.count + 1, record
            yield record


def replay(
    config: Config,
    repository: Repository,
    plan: Plan,
    scratch: Path,
    report: Reporter,
    *,
    image: str | None = None,
    state_format: int | None = None,
    accept_loss: Reporter | None = None,
) -> Replayed:
    """Write the state at the end of `plan` to a file in `scratch`. If that is the base's, no instance is started.

    Args:
        image: the instance's; by default the one that the cell runs.
        state_format: that of the result; by default the instance's newest.
        accept_loss: gets a warning for each archived request that the instance refuses. Without it, that is an error.

    Raises:
        BackupError, ArchiveError: the repository cannot be read, its content is damaged, or a request is refused.
        NoInstance, InstanceFailed: the service does not start here, or refuses the base or an update.
    """
    report(f"reading backup {plan.base.number} from the repository")
    base = scratch / f"{repository.cell}-before-{plan.base.point}.state"
    repository.note(scratch, Content(plan.base.timeline, plan.point - 1, plan.base.number))
    repository.fetch_base(plan.base, base)
    changes = _Changes(repository, plan)
    if (first := next(rest := iter(changes), None)) is None:
        return Replayed(base, plan.base.digest, 0, None, changes.excluded)
    with OpenStateFile(base) as file, fresh_instance(config, state := file.verify(), image) as wrapper:
        report("loading it into a fresh instance")
        require_loads(wrapper, state)
        _apply(wrapper, itertools.chain([first], rest), accept_loss)
        report(f"applied {counted(changes.count, 'update')} from the archive")
        point = plan.point if changes.excluded is None else min(plan.point, changes.excluded.sequence)
        time_us = (changes.last or first).time_us
        head = replace(state.head, point=point, at_us=time_us, service_time_us=time_us)
        head = replace(head, state_format=wrapper.hello.state_format if state_format is None else state_format)
        path = scratch / f"{repository.cell}-before-{point}.state"
        with contextlib.closing(StateFileWriter(path, may_overwrite=True)) as writer:
            writer.begin(head)
            for part, following in itertools.pairwise(itertools.chain(wrapper.take_state(head.state_format), [None])):
                writer.add(part or b"", is_last=following is None)
            writer.finish()
    base.unlink()
    return Replayed(path, writer.content_digest.hex(), changes.count, changes.last, changes.excluded)


def _apply(wrapper: WrapperClient, records: Iterable[Record], accept_loss: Reporter | None) -> None:
    batch, size = list[tuple[int, bytes]](), 0
    for kind, sequence, time_us, _, data in records:
        if batch and (kind is Kind.REQUEST or len(batch) >= BATCH_UPDATES or size + len(data) > BATCH_BYTES):
            wrapper.apply(batch)
            batch, size = [], 0
        if kind is Kind.REQUEST:
            request = data[SEED_BYTES:]
            executed = wrapper.execute(request, time_us, data[:SEED_BYTES], sequence)
            # The archive does not say whether the cell refused it too.
            is_sql = is_refused_write(request, executed.reply)
            if is_sql or is_refused_change(request, executed.reply):
                name = f"{'SQL' if is_sql else 'NFS'} request {sequence}"
                message = f"this image refuses the archived {name}, so a write may be missing"
                if accept_loss is None:
                    hint = "restore with the image of that time, or one with its front_key and its NFS revision"
                    raise ArchiveError(message, f"{hint}, or add --accept-loss to restore without that request")
                accept_loss(f"warning: {message}")
        else:
            batch.append((sequence, data))
            size += len(data)
    if batch:
        wrapper.apply(batch)
