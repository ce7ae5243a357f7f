"""Opens the agreement log of a server, and decides as what the server starts: returning member or learner."""

import asyncio
import contextlib
from collections.abc import Callable

from agreement.errors import StorageError
from agreement.interface import is_log_empty, writes_to_undo_departure
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.large_values import NewBuffer
from replica_manager.protocol.member_state import NOT_SYNCED, MemberState
from replica_manager.server.lifecycle import StartOptions
from replica_manager.server.storage.clean_stop import CUT_SHORT, DAMAGED, LOG, OLDER_COPY, LogMarks, label_for
from replica_manager.server.storage.member_log import (
    keep_agreed_settings,
    open_member_log,
    put_history,
    read_import,
    require_readable,
)
from replica_manager.server.storage.stable_log import SqliteStableStorage
from replica_manager.server.storage.stored_state import (
    StartState,
    may_hide_changes,
    put_disks_seen,
    read_log,
    recall,
)
from replica_manager.system.errors import CellHasServed, ImportUnfinished
from replica_manager.system.event_loop import from_any_thread


class ServerLog:
    """The agreement log of one run of a server, with its marker files."""

    storage: SqliteStableStorage
    start: StartState
    """`open` sets both."""

    def __init__(
        self,
        config: Config,
        server_id: int,
        member_state: MemberState,
        options: StartOptions,
        stack: contextlib.AsyncExitStack,
        record: Callable[..., None],
        on_failure: Callable[[Exception], None],
    ) -> None:
        """Nothing on disk is touched before `open`.

        `stack` closes the log. `on_failure` is called in the event loop when a background sync fails.
        """
        paths = CellPaths.of(config)
        self._config, self._stack, self._record, self._on_failure = config, stack, record, on_failure
        self._state_dir, self._directory = paths.state_dir, paths.state("server", server_id)
        self._is_loss_accepted, self._has_vouched = options.is_loss_accepted, bool(options.vouched)
        self._opened: SqliteStableStorage | None = None
        self._has_former_log = False
        disks = [path for server in config.server if server.id == server_id for path in server.storage]
        self.marks = LogMarks(self._directory, config.cell.durability, disks)
        self.member_state = member_state
        """The member state in which this run starts. `open` changes it to `LEARNING` if the log cannot be used."""
        self.loss = options.loss
        """Why this server started without the log that it had."""
        self.has_loss = False
        """Whether the server continues, with the operator's consent, from a log that may be incomplete."""
        self.imported: tuple[int, bytes] | None = None
        """The format and digest of the state that a disk with the cursor 1 must hold."""
        self.has_dropped_former = False
        """Whether this learner has stopped keeping the log of an earlier run for `--accept-loss`."""

    @property
    def can_accept_loss(self) -> bool:
        """Whether an earlier log is kept that `--accept-loss` could use."""
        return self._has_former_log and not self.has_dropped_former

    @property
    def sync_failure(self) -> StorageError | None:
        """The error of a failed background sync, if the log was opened and one has failed."""
        return None if self._opened is None else self._opened.sync_failure

    def open(self, new_buffer: NewBuffer) -> None:
        """Open the log, and decide whether the server may use it or must join as a new member.

        Raises:
            CellHasServed, ImportUnfinished: the server is to bootstrap, but has a log.
            OtherSettings: a setting that the cell state depends on was changed.
            AlreadyRuns, ReleaseTooOld, StorageError: the log cannot be used by this process.
        """
        # With both `--without` and `--accept-loss`, even a server that has left the cell continues from its log.
        is_sole_survivor = self._is_loss_accepted and self._has_vouched
        self.has_loss = is_sole_survivor or (self._is_loss_accepted and not self.marks.is_log_whole)
        if self.has_loss:
            self.marks.take_up_former()
        is_complete = self.marks.is_log_whole or self._is_loss_accepted
        self._open_log()
        is_empty = is_log_empty(self.storage)
        if self.member_state is MemberState.SERVING and (self.marks.has_former or not is_empty):
            raise (ImportUnfinished if self.marks.is_importing else CellHasServed)(self._state_dir)
        require_readable(self.storage, self._config.cell.max_protocol_version)
        if is_sole_survivor:
            self.storage.write(writes_to_undo_departure(read_log(self.storage, new_buffer())))
        self.start = recall(self.storage, self.member_state, is_complete=is_complete)
        if self.marks.is_importing and self.start.member_state is MemberState.RETURNING:
            self.start = StartState(
                MemberState.LEARNING, objection="the import with which the cell began was not finished"
            )
        if self.start.member_state is MemberState.LEARNING and not is_empty:
            self.storage.close()
            if self.start.objection in ("", NOT_SYNCED):
                self.marks.put_aside(self.start.objection or self.loss)
            else:
                self.marks.set_log_aside()
            self._open_log()
        self.member_state = self.start.member_state
        self._judge_empty_disks()
        self.loss = self.marks.former_reason or self.start.objection or self.loss
        self._has_former_log = self.marks.has_former and not self.loss.startswith(DAMAGED)
        keep_agreed_settings(self._directory, self._config, is_new=self.member_state is MemberState.SERVING)
        is_log_kept = self.marks.has_former and not self.loss.startswith((DAMAGED, CUT_SHORT, OLDER_COPY))
        if self.member_state is MemberState.LEARNING and not is_log_kept:
            self.marks.doubt_disks()
        if self.start.objection:
            self._record("memory_lost", reason=self.loss)

    def _judge_empty_disks(self) -> None:
        """Decide whether a restart may use a disk that looks empty, if the log has noted no change (rule L4)."""
        if self._is_loss_accepted and self.start.cell is not None and not self.start.cell.mode.has_passive_replicas:
            self.start = self.start._replace(compacted_change=0)  # A baseline notes every request as a change.
        if self.member_state is not MemberState.RETURNING or self.start.compacted_change:
            return
        self.imported, checkpoint = read_import(self.storage), self.start.cell
        if checkpoint is None or not may_hide_changes(self.storage, checkpoint):
            return
        if not self._is_loss_accepted:
            self.start = self.start._replace(compacted_change=1)
        elif checkpoint.mode.has_passive_replicas:  # Later compactions note their changes.
            self.storage.write([put_disks_seen(may_be_empty=True)])

    def _open_log(self) -> None:
        """Open the log. If it is damaged, set it aside and create an empty one."""
        directory, durability = self._directory, self._config.cell.durability
        on_sync_failure = from_any_thread(self._on_failure)
        try:
            log = open_member_log(
                directory, durability, accepts_loss=self._is_loss_accepted, on_sync_failure=on_sync_failure
            )
            if isinstance(log, str):
                if self.member_state is MemberState.SERVING:
                    raise CellHasServed(self._state_dir)
                if self.marks.has_former:
                    self.marks.set_log_aside(label_for(log))
                else:
                    self.marks.put_aside(log)
                log = SqliteStableStorage(directory / LOG, durability, on_sync_failure=on_sync_failure)
        except StorageError as error:
            self._record("storage_failed", reason=str(error))
            raise
        self.storage = self._opened = log
        self._stack.callback(log.close)

    def begin(self) -> None:
        """Update the markers before the first write.

        Call this after every check that may refuse the start, so that a refusal leaves the markers unchanged.
        """
        if self.has_loss:  # The next start would not know that positions may belong to other entries (D10).
            self.storage.write([put_history("")])
        self.marks.begin()
        has_machines = self._config.hypervisor.driver == "libvirt"  # see `disk_cache_of`
        self.marks.begin_disks(are_syncs_ignored=has_machines and self._config.cell.durability == "none")
        if self.has_loss or self.member_state is MemberState.SERVING:
            self.marks.trust()

    def trust(self) -> None:
        """Mark the state as complete once the server serves. A learner has by then written a new log and loaded its
        domains.
        """
        self.marks.trust()
        self.marks.end_import()
        self.marks.trust_disks()

    async def drop_former(self) -> None:
        """Stop keeping the log of an earlier run for `--accept-loss`: the cell has continued without it."""
        self.has_dropped_former = True
        await asyncio.to_thread(self.marks.drop_former)
