"""Backups to a repository: takes one, tests it by restoring it, applies the retention, and keeps a schedule."""

import contextlib
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple, NoReturn

from replica_manager.admin.cell_view import look_at_servers, servers_here
from replica_manager.config.schema import BackupSection, Config
from replica_manager.protocol.control_errors import ControlError
from replica_manager.records.archive.segment import ArchiveError
from replica_manager.records.events.wording import counted
from replica_manager.records.processes import Reporter
from replica_manager.records.state_files.errors import StateFileError
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.records.state_files.state_file import read_summary
from replica_manager.services.errors import InstanceFailed
from replica_manager.state.backups.ages import backup_ages
from replica_manager.state.backups.archiver import Archiver, UpdatesMissing
from replica_manager.state.backups.catalog import Base, Catalog, Plan
from replica_manager.state.backups.collecting import survey
from replica_manager.state.backups.directory import BackupError, is_due
from replica_manager.state.backups.history import UnknownHistory
from replica_manager.state.backups.replay import replay
from replica_manager.state.backups.repository import STATE_FILE, Repository, unreadable_error
from replica_manager.state.backups.scratch import Content, remove_abandoned, subdirectory
from replica_manager.state.backups.writing import RETRY_DELAYS_S, export_with_retries, tell_servers
from replica_manager.state.loading import NoInstance, Trial, image_ids, running_images, try_loading

CHECK_S = 60.0
"""The longest pause between two looks at the clock."""
RETRY_S = 300.0
STANDBY_INTERVALS, STANDBY_BACKUP_S = 2, 3600
"""The archiver of another host steps in after this many missed uploads, or if a backup is this late."""
FAILURES = (ControlError, StateFileError, OSError)


class Stored(NamedTuple):
    """The result of a backup."""

    base: Base
    trial: Trial
    archive_trial: Trial | None
    """Whether the previous backup and the archive give the same state; None if the archive does not connect them."""
    deleted: tuple[Base, ...] = ()
    retention_problem: str = ""

    @property
    def has_failed(self) -> bool:
        """Whether a test has failed."""
        return any(trial is not None and trial.result == "failed" for trial in (self.trial, self.archive_trial))


class OffSite:
    """The backups of one cell in its repository. The methods raise the errors in `FAILURES`."""

    def __init__(
        self,
        config: Config,
        rules: BackupSection,
        repository: Repository,
        scratch: Path,
        report: Reporter,
        *,
        may_load: bool = True,
    ) -> None:
        """`scratch` is a private directory, which the caller deletes."""
        self._config, self._rules, self._repository, self._scratch = config, rules, repository, scratch
        self._report, self._may_load = report, may_load
        self._archiver = Archiver(config, repository, scratch, report)

    def push(self) -> int:
        """Bring the archive up to date, and return the timeline; 0 if updates are not archived."""
        return self._archiver.push() if self._rules.is_archiving else 0

    def is_due(self, catalog: Catalog, timeline: int) -> bool:
        """Return whether this interval has no backup yet, or a restore needs a new one."""
        is_scheduled = is_due(catalog.as_backups(), self._rules.interval_s, datetime.now(UTC))
        if catalog.bases and not set(catalog.unreadable) <= set(catalog.bases[-1].unreadable.split("+")):
            return True
        return is_scheduled or bool(timeline and catalog.needs_base(timeline))

    def take(self, *, only_if_due: bool = False) -> Stored | None:
        """Store a backup, read it back and test it. Delete what has expired only if no test has failed."""
        timeline, is_confirmed = self._timeline(may_wait=only_if_due)
        catalog = self._repository.catalog()
        if only_if_due and not self.is_due(catalog, timeline):
            return None
        base, trial = self._store(timeline if is_confirmed else self._timeline(may_wait=False)[0], catalog)
        try:
            self.push()
        except FAILURES as error:  # The backup is complete without the archive.
            self._report(f"warning: the writes during the backup are not archived yet: {error}")
        catalog = self._repository.catalog()
        stored = Stored(base, trial, self.test_archive(catalog, base) if trial.result != "failed" else None)
        if stored.has_failed:
            return stored
        tell_servers(self._config, is_backup=True, is_restore_test=trial.result == "verified")
        for directory in remove_abandoned(self._repository.restic.location, catalog):
            self._report(
                f"warning: an interrupted command has left {directory}, which may have writes that the repository "
                "lacks; delete it if you do not need them"
            )
        expired = list(catalog.expired(self._rules))
        deleted = tuple(item for item in expired if isinstance(item, Base))
        if catalog.unreadable:  # restic cannot tell which data they use, and deletes none.
            self._report(f"warning: {(damage := unreadable_error(catalog))}; {damage.hint}")
            return stored._replace(retention_problem=str(damage) * bool(deleted))
        try:
            snapshots = self._repository.deletable(catalog, expired, self._report)
            with self._archiver.lock:  # restic allows no upload meanwhile
                self._repository.restic.forget(snapshots, prunes=bool(deleted))
        except BackupError as error:
            return stored._replace(retention_problem=str(error))
        return stored._replace(deleted=deleted)

    def _timeline(self, *, may_wait: bool) -> tuple[int, bool]:
        """Like `push`, but also return whether the history is confirmed. A missing server causes only a warning."""
        try:
            return self._archiver.push(may_wait=may_wait) if self._rules.is_archiving else 0, True
        except (UpdatesMissing, UnknownHistory) as error:
            if not (timeline := survey(self._config).timeline):
                raise
            self._report(f"warning: {error}")
            return timeline, isinstance(error, UpdatesMissing)

    def _store(self, timeline: int, catalog: Catalog) -> tuple[Base, Trial]:
        """Export the state, try to load it, and store it as the next base."""
        number = max((other.number for other in catalog.bases), default=0) + 1
        # Damaged data stays in the repository until the last backup without a mask has expired.
        mask = 0 if all(other.mask for other in catalog.bases) else catalog.bases[-1].mask
        with subdirectory(self._scratch) as directory:
            path, taken_s = directory / "backup" / STATE_FILE, int(time.time())
            path.parent.mkdir()
            self._repository.note(directory, Content(timeline, 0, number))
            images = self._images()
            export_with_retries(self._config, path, self._report, RETRY_DELAYS_S)
            with OpenStateFile(path) as file:
                head, digest = read_summary(file, file.name)
            self._repository.note(directory, Content(timeline, head.point - 1, number))
            chain = self._archiver.link_at(timeline, head.point - 1).digest if timeline else ""
            # The result goes into a tag, so the file is loaded first. What is read back must then have its digest.
            trial = try_loading(self._config, path, self._report, may_load=self._may_load)
            base = Base(
                timeline,
                number,
                head.point,
                digest.hex(),
                head.service_time_us,
                taken_s,
                file.size,
                trial.result,
                head.state_format,
                chain=chain,
                newest=catalog.newest,
                mask=mask,
                unreadable="+".join(catalog.unreadable),
                images="/".join(sorted(images)),
            )
            self._report(f"storing backup {number} in {self._rules.repository}, and reading it back")
            base = self._repository.store(path.parent, base)
        if base.mask != mask:
            self._report(
                f"warning: the repository has damaged data, so backup {number} was stored again without using it; "
                "`spare backup --verify` shows which older backups are affected"
            )
        return base, trial

    def _images(self) -> set[str]:
        """Return the images that the cell runs. They only serve a warning in a restore, so a backup can do without."""
        try:
            return image_ids(self._config, running_images(self._config)) if self._config.server[0].image else set()
        except ControlError as error:
            self._report(f"warning: the backup does not record the cell's image: {error}")
            return set()

    def test_base(self, base: Base) -> Trial:
        """Read a backup from the repository, and load it."""
        with subdirectory(self._scratch) as directory:
            self._repository.note(directory, Content(base.timeline, base.point - 1, base.number))
            try:
                self._repository.fetch_base(base, path := directory / f"backup-{base.number}.state")
            except (ArchiveError, BackupError) as error:
                return Trial("failed", str(error))
            return try_loading(self._config, path, self._report, may_load=self._may_load)

    def test_archive(self, catalog: Catalog, base: Base) -> Trial | None:
        """Restore the point of `base` from the backup before it and the archive, and compare the digests."""
        usable = [other for other in catalog.bases_of(base.timeline) if other.load != "failed"]
        if any((old.point, old.digest) == (base.point, base.digest) and old.number < base.number for old in usable):
            return None  # The cell was idle. The updates before that point are tested with the first backup there.
        earlier = [other for other in usable if other.point < base.point]
        if not earlier or catalog.reach(earlier[-1]) < base.point - 1:
            return None
        return self._test_plan(catalog.between(earlier[-1], base.point), base)

    def test_tail(self, plan: Plan) -> Trial | None:
        """Apply the updates that lead to no later backup, if there are any. There is no digest to compare with."""
        return self._test_plan(plan, None)

    def _test_plan(self, plan: Plan, base: Base | None) -> Trial | None:
        """Replay a plan, and compare the result with `base`, if given. Without an instance, only read its volumes."""
        reason = "--no-load was given"
        try:
            if self._may_load:
                with contextlib.suppress(NoInstance):
                    return self._compare(plan, base)
                reason = "no instance of the service starts here"
            for _ in self._repository.records(plan.volumes, *plan.base.end):
                pass
        except (ArchiveError, BackupError, InstanceFailed) as error:
            return Trial("failed", str(error))
        return Trial("untried", reason)

    def _compare(self, plan: Plan, base: Base | None) -> Trial | None:
        state_format = None if base is None else base.state_format
        warn = None if base is None else self._report  # The digest shows whether a refused request was a write.
        with subdirectory(self._scratch) as place:
            found = replay(
                self._config, self._repository, plan, place, self._report, state_format=state_format, accept_loss=warn
            )
        if base is None:
            return Trial("verified") if found.change_count else None
        if found.digest == base.digest:
            return Trial("verified")
        if not found.change_count and plan.base.state_format != base.state_format:
            return Trial("untried", "it has no update, and the two backups have different state formats")
        updates = counted(found.change_count, "update")
        return Trial("failed", f"backup {plan.base.number} and {updates} give the digest {found.digest}")

    # -- the schedule ------------------------------------------------------------------------------------------

    def run(self, on_stored: Callable[[Stored], object], on_failure: Callable[[Exception], None]) -> NoReturn:
        """Write backups and archive updates until the process is interrupted. Uploads go on during a backup."""
        rules, needs_base, done_interval = self._rules, self._archiver.needs_base, None
        turn, has_ended = Turn(self._config), threading.Event()
        pusher = threading.Thread(target=self._keep_pushing, args=(turn, on_failure, has_ended), daemon=True)
        if rules.is_archiving:
            pusher.start()
        try:
            while True:
                assert pusher.is_alive() or not rules.is_archiving, "the thread that archives updates has failed"
                interval = time.time() // rules.interval_s
                try:
                    if needs_base.is_set() or (interval != done_interval and turn.may_back_up()):
                        needs_base.clear()
                        done_interval = None
                        if stored := self.take(only_if_due=True):
                            on_stored(stored)
                        done_interval = interval
                except FAILURES as error:
                    on_failure(error)
                    time.sleep(min(RETRY_S, rules.interval_s, rules.archive_interval_s or RETRY_S))
                else:
                    needs_base.wait(min(CHECK_S, rules.interval_s - time.time() % rules.interval_s))
        finally:
            has_ended.set()

    def _keep_pushing(self, turn: Turn, on_failure: Callable[[Exception], None], has_ended: threading.Event) -> None:
        due_s, last_failure = time.monotonic(), ""
        while not has_ended.wait(max(0.0, due_s - time.monotonic())):
            due_s = time.monotonic() + self._rules.archive_interval_s
            try:
                if turn.may_push():
                    self.push()
                    if last_failure:
                        self._report("updates are archived again")
                last_failure = ""
            except FAILURES as error:
                if str(error) != last_failure and not has_ended.is_set():
                    on_failure(error)
                last_failure = str(error)


class Turn:
    """Every server's host runs a schedule. That of the lowest live server works, and the others stand by."""

    def __init__(self, config: Config) -> None:
        self._config, self._started_s = config, time.monotonic()

    def may_push(self) -> bool:
        """Return whether this process should upload updates now."""
        return self._is_ours("archive_age_s", STANDBY_INTERVALS * self._config.backup.archive_interval_s + 10)

    def may_back_up(self) -> bool:
        """Return whether this process should write the backup that is due."""
        return self._is_ours("backup_age_s", self._config.backup.interval_s + STANDBY_BACKUP_S)

    def _is_ours(self, age_name: str, age_s_max: float) -> bool:
        """Return whether this host has the lowest live server, or the age `age_name` shows the work to be overdue."""
        if not (here := servers_here(self._config)):
            return True
        view = look_at_servers(self._config)
        if view.is_standby:
            self._started_s = time.monotonic()
            return False
        if len(here) == len(self._config.server):
            return True  # There is no other host to take turns with.
        # This host can ask only its own server, which knows the others.
        rows = [row for answer in view.answers.values() if answer.takes_commands for row in answer.servers]
        age_s = getattr(backup_ages(view, time.time()), age_name)
        waited_s = time.monotonic() - self._started_s if age_s is None else age_s
        return min((row.server for row in rows if row.live), default=None) in here or waited_s > age_s_max
