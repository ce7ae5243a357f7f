"""What restores and upgrades need from the backup repository: the cell's last updates, and the state at a point.

A *base* is a full backup. A *timeline* is the history of a cell since its creation or its last restore. In these
functions, `report` gets progress, and `note` gets warnings and findings.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from exec_wrapper.protocol.wire import SEED_BYTES
from replica_manager.admin.hostile_text import safe_text
from replica_manager.config.backup_rules import misleading_place
from replica_manager.config.schema import Config
from replica_manager.deploy.hosts.archivers import host_keys_directory
from replica_manager.protocol.control_errors import ControlError
from replica_manager.records.archive.segment import ArchiveError, Kind, Record
from replica_manager.records.processes import Reporter
from replica_manager.records.standby_pair import records_of
from replica_manager.server.storage.update_archive import stored_timelines
from replica_manager.state.backups.archiver import RECHECK_S, Archiver
from replica_manager.state.backups.catalog import (
    Base,
    Catalog,
    OutsideArchive,
    Plan,
    Target,
    moment_text,
    timeline_name,
)
from replica_manager.state.backups.collecting import has_running_server, survey
from replica_manager.state.backups.directory import BackupError
from replica_manager.state.backups.history import OtherHistory, compare
from replica_manager.state.backups.replay import replay
from replica_manager.state.backups.repository import Repository, UnreadableBase, UnreadableVolume, unreadable_error
from replica_manager.state.backups.restic import Restic, keys_directory
from replica_manager.state.backups.scratch import scratch_directory
from replica_manager.state.backups.targets import exact_plan
from replica_manager.state.loading import NoInstance, image_ids
lazy from replica_manager.admin.disputes.nfs_evidence import nfs_request
lazy from replica_manager.state.nfs.updates import describe_update


def open_repository(config: Config, note: Reporter) -> Repository:
    """Return the repository of `[backup]`, with the secrets of the operator or else those of this host."""
    own, deployed = keys_directory(config), host_keys_directory(config)
    is_host = config.cell.kind == "hosts" and not own.exists() and deployed.exists()
    if warning := misleading_place(config):
        note("warning: {}; {}".format(*warning))
    return Repository(Restic(config.backup.repository, deployed if is_host else own), config.cell.name)


def warn_of_catalog(config: Config, catalog: Catalog, note: Reporter) -> None:
    """Warn if the backups are those of another cell, or if some cannot be read."""
    if catalog.cell != config.cell.name:
        note(
            f"warning: the repository has no backups of cell {config.cell.name}; these are those of cell {catalog.cell}"
        )
    if catalog.unreadable:
        note(f"warning: {unreadable_error(catalog)}")


def _push(config: Config, repository: Repository, report: Reporter) -> int:
    """Upload the running cell's newest updates, and return its timeline."""
    with scratch_directory() as scratch:
        return Archiver(config, repository, scratch, report).push(may_begin=False)


def archive_last_updates(config: Config, report: Reporter, note: Reporter) -> None:
    """Upload the updates of a cell whose state is about to be replaced. A cell that is down is left as it is.

    Raises:
        BackupError: the cell runs, and its updates cannot be uploaded.
    """
    if not config.backup.is_archiving:
        return
    if not has_running_server(config):
        report("note: no server answers, so writes that the cell had not archived stay only in its logs and disks")
        return
    repository = open_repository(config, note)
    try:
        if repository.catalog(accepts_other=True).cell == config.cell.name:
            _push(config, repository, report)
    except ControlError as error:
        message = f"cell {config.cell.name} was not replaced, because its newest writes cannot be archived: {error}"
        there = f"in the directory of {config.cell.name}"  # `spare standby create` runs in that of another cell.
        hint = f"save them with `spare backup` {there}, or leave them unarchived with `spare deploy --stop` {there}"
        raise BackupError(message, f"{hint}; then repeat the command") from error


def archive_before_upgrade(config: Config, report: Reporter) -> None:
    """Upload the updates that an upgrade deletes. Without a timeline, there is no backup that they would continue.

    Raises:
        BackupError: they cannot be uploaded.
    """
    try:
        if config.backup.is_archiving and survey(config).timeline:
            _push(config, open_repository(config, report), report)
    except ControlError as error:
        message = f"the cell was not upgraded, because its newest writes cannot be archived: {error}"
        # Switching only the archive off is not enough on hosts, where a deployment checks that the repository opens.
        hint = "correct that, and run `spare backup`; or remove `repository` from [backup] until after the upgrade"
        raise BackupError(message, hint) from error


def current_catalog(
    config: Config, repository: Repository, report: Reporter, note: Reporter, *, is_named: bool
) -> tuple[Catalog, int]:
    """Return the catalog with the newest updates of a running cell, and that cell's timeline or else 0."""
    catalog, timeline = repository.catalog(accepts_other=True), 0
    if config.backup.is_archiving and catalog.cell == config.cell.name and catalog.bases:
        if not has_running_server(config):
            report("note: no server answers, so no newer updates were fetched from the cell")
        else:
            try:
                timeline = _push(config, repository, report)
            except ControlError as error:
                if isinstance(error, OtherHistory) and not is_named:
                    raise OtherHistory(str(error), f"{error.hint}; --timeline uses the archive as it is") from error
                note(f"warning: no newer updates were fetched from the cell: {error}")
            catalog = repository.catalog()
    warn_of_catalog(config, catalog, note)
    return catalog, timeline


def _plan(
    config: Config, repository: Repository, target: Target, name: str, report: Reporter, note: Reporter
) -> tuple[Catalog, Plan]:
    """Choose the backup and the updates that lead to `target`, on the timeline `name` if one is given."""
    catalog, running = current_catalog(config, repository, report, note, is_named=bool(name))
    try:
        plan = exact_plan(repository, catalog, target, name)
    except UnreadableVolume as error:
        hint = f"a time cannot be placed without them; name a sequence number, such as --until {error.point}"
        raise ArchiveError(str(error), hint) from error
    except OutsideArchive as error:
        if target.time_us is None or not (other := _other_serving_cell(config)):
            raise
        command = "`spare restore --until TIME --to-file FILE`"
        hint = f"if cell {other} served at that time, run {command} in the directory of {other}, and restore that file"
        raise OutsideArchive(str(error), f"{hint}; otherwise, {error.hint}") from error
    if not name and running and plan.base.timeline > running:
        names = f"{timeline_name(running)}, but {timeline_name(plan.base.timeline)} has begun later"
        raise ArchiveError(f"the running cell is on timeline {names}", "choose one with --timeline")
    if not name:
        catalog.require_undoubted(plan.base.timeline, {running} if running else stored_timelines(config))
    if target == Target() and not (running and running == plan.base.timeline):
        report("note: this restores up to where the repository ends, which may lack later writes; check the time")
    if target == Target() and (pair := records_of(config).own) and pair.is_promoted:
        note(f"warning: the writes since the promotion of cell {pair.standby} are only in that cell and its backups")
    return catalog, plan


def _other_serving_cell(config: Config) -> str:
    """Return the name of a cell that has served in the place of this one, if there is one."""
    own, followed = records_of(config)
    return followed.primary if followed else own.standby if own and own.is_promoted else ""


@contextlib.contextmanager
def state_until(
    config: Config,
    until: Target | None,
    timeline_text: str,
    images: Path | None,
    report: Reporter,
    note: Reporter,
    *,
    accepts_loss: bool = False,
) -> Iterator[Path]:
    """Yield a temporary state file with everything in the repository before `until`."""
    repository, target = open_repository(config, note), until or Target()
    catalog, plan = _plan(config, repository, target, timeline_text, report, note)
    if images:
        config = replace(config, hypervisor=replace(config.hypervisor, image_dir=str(images.absolute())))
    _warn_of_other_image(config, plan.base, note)
    warn = note if accepts_loss else None
    with scratch_directory() as scratch:
        while True:
            try:
                found = replay(
                    config, repository, plan, scratch, report, image=config.server[0].image, accept_loss=warn
                )
                break
            except UnreadableBase as error:
                if (other := catalog.plan_from_earlier_base(plan)) is None:
                    raise
                report(f"warning: {error}")
                plan = other
            except UnreadableVolume as error:
                hint = "; ".join(filter(None, (f"--until {error.point} restores what came before them", error.hint)))
                raise ArchiveError(str(error), hint) from error
            except NoInstance as error:
                hint = (
                    "this needs the cell's image, and root with CAP_SYS_ADMIN; "
                    f"--until {plan.base.point} restores the backup alone"
                )
                raise NoInstance(f"the updates cannot be applied, because {error}", hint) from error
        lines = [f"timeline {timeline_name(plan.base.timeline)}, backup {plan.base.number}"]
        for words, record in (("last update included", found.last), ("first update left out", found.excluded)):
            if record is not None:
                lines.append(
                    f"{words}: {record.sequence} at {moment_text(record.time_us)}  {label_of(record)}".rstrip()
                )
        end_us = found.last.time_us if found.last else plan.base.service_time_us or plan.base.taken_s * 1_000_000
        lines.append(f"no write after {moment_text(end_us)} is restored")
        note("\n".join([*lines, f"digest {found.digest}"]))
        yield found.path


def _warn_of_other_image(config: Config, base: Base, note: Reporter) -> None:
    """Warn if a backup was taken with another image. That is no error: a patched or rebuilt image differs too."""
    wanted = image_ids(config, {config.service.image, *(server.image for server in config.server)})
    if base.images and wanted and wanted.isdisjoint(former := base.images.split("/")):
        message = (
            f"warning: backup {base.number} was taken with the image {', '.join(former)}, but the cell file selects "
            f"{', '.join(sorted(wanted))}. A restore runs no migration. If the service was upgraded since then, set "
            "`image` to the former one, restore, and run `spare service upgrade` again"
        )
        note(safe_text(message))


def label_of(record: Record) -> str:
    """Name the request of an archived update. Servers parse no NFS call, so such a record is named here."""
    if record.kind is Kind.REQUEST and (request := nfs_request(record.data[SEED_BYTES:])):
        return request.line.decode()
    return describe_update(record.data) or record.label


def require_restorable(config: Config, note: Reporter) -> None:
    """Raise an error unless the backups lead to the end of the archive, and that is the running cell's archive."""
    repository, timeline = open_repository(config, note), None
    if (catalog := repository.catalog()).unreadable:
        raise unreadable_error(catalog)
    if config.backup.is_archiving and _serves(config):
        found, catalog, problem = compare(config, repository, RECHECK_S)
        if problem:
            raise problem
        if not (timeline := found.timeline) or timeline not in catalog.timelines:
            raise BackupError("the running cell has no backup since it was created or restored", "run `spare backup`")
    try:
        chosen = catalog.choose_timeline(Target())
    except ArchiveError as error:
        if not timeline and catalog.newest not in catalog.timelines:
            raise
        note(f"warning: a restore needs --timeline, because {error}")
        chosen = catalog.timelines[-1]
    if timeline and timeline != chosen:
        note(f"warning: to restore the running cell, name --timeline {timeline_name(timeline)}")
    elif timeline and len(catalog.timelines) > 1:
        note(f"note: if the cell is lost, restore it with --timeline {timeline_name(timeline)}")
    catalog.plan(timeline or chosen, Target())


def _serves(config: Config) -> bool:
    try:
        return bool(survey(config).serving)
    except ControlError:
        return False
