"""Replaces the state of a cell with a migrated one. It can be repeated after an interruption at any point.

No acknowledged write is lost, because no client is answered from before the export until the new cell is verified:

1. Every server stores a pause with a new random id. It outlasts a reboot, and also the bootstrap of step 4.
2. The state is exported and migrated. Both files stay on the workstation. If this fails, the pause is ended.
3. The workstation records the id and the files. Without that record, a repetition begins at step 1.
4. The cell is restored from the migrated file, as by `spare restore --fresh`. The deployment refuses unless every
   server still has the pause with this id. So this step can be repeated, whichever of the two cells is running.
5. The workstation records that the new cell is verified, and never repeats step 4 from then on.
6. The pause is ended, and the record is deleted.
"""

import os
import secrets
import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from images.errors import ImageError
from replica_manager.admin.byzantine.verdict import shortened
from replica_manager.admin.cell_view import look, look_at_servers
from replica_manager.admin.hostile_text import safe_text
from replica_manager.admin.members import ask_all
from replica_manager.admin.standby_view import standby_view
from replica_manager.config.paths import CellPaths, is_marked, upgrade_record
from replica_manager.config.schema import Config
from replica_manager.deploy.archive import archive_before_upgrade
from replica_manager.deploy.errors import STILL_PAUSED, DeployError
from replica_manager.deploy.import_state import read_import
from replica_manager.deploy.interface import Deployment
from replica_manager.deploy.machine.former_state import require_settled
from replica_manager.deploy.migration import Migration
from replica_manager.deploy.service_data import open_migrator
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import Call, Control
from replica_manager.protocol.health import Effect
from replica_manager.records.processes import Reporter
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.state.moving import Commands, Mover
from replica_manager.state.nfs.moving import NfsMover
from replica_manager.state.standby.roles import require_no_role, require_unpaired
from replica_manager.system.durable_files import remove_mark, replace_file
from replica_manager.system.locks import locked

CALL_S: Final = 150.0
"""Longer than a server waits for its open requests."""


class Upgrade(msgspec.Struct, frozen=True):
    """An upgrade whose migrated state is ready."""

    pause_id: str
    image: str
    former_image: str
    before: str
    after: str
    """The paths of the two state files."""
    digest: str
    """Of `after`."""
    is_restored: bool = False
    may_be_restored: bool = True
    """False until step 4 begins, which an interrupted command may complete unrecorded. Older records do not say."""


@contextmanager
def only_upgrade(deployment: Deployment) -> Iterator[None]:
    """Keep other commands from upgrading the cell or canceling its upgrade. Raise `DeployError` if one is at work."""
    config = deployment.config
    deployment.require_own()
    if config.cell.kind == "one-machine" and not is_marked(Path(config.cell.state_dir)):
        yield  # The cell has never run, so the command will be refused. It must leave no file there.
        return
    message = f"another `spare service upgrade` is at work on cell {config.cell.name}"
    busy = DeployError(message, "wait for it, or interrupt it")
    flags = os.O_RDONLY | os.O_CREAT  # Another user may have created it.
    with locked(upgrade_record(config).with_suffix(".lock"), flags, 0o644, refusal=busy):
        yield


def upgrade_service(deployment: Deployment, commands: Commands, keep_in: Path | None) -> bool:
    """Upgrade the cell to the image in its file, or finish an interrupted upgrade. Return False if it is degraded.

    Args:
        commands: the management commands that migrate the data; by default those of the description.
        keep_in: the directory for the two state files.
    """
    config, operator, report = deployment.config, deployment.operator, deployment.report
    deployment.require_own()
    deployment.settle()  # The record and the pause may be among what is hidden.
    require_unpaired(config)
    require_no_role(config.cell.name, is_paired=standby_view(look_at_servers(config)) is not None)
    local = deployment.local_config()
    open_mover = partial(open_migrator, local, operator)
    upgrade = unfinished_upgrade(config)
    if upgrade is None:
        require_settled(config)  # The running cell would be the unverified one of an interrupted restore.
        archive = partial(archive_before_upgrade, local, report)
        upgrade = confirm_and_begin(deployment, Migration(local, open_mover, archive, commands, keep_in, report))
        if upgrade is None:
            return True
    else:
        _require_same_image(upgrade, open_mover)
        step = "accept requests again"
        if upgrade.is_restored:
            _require_started(config)
        else:
            read_import(local, Path(upgrade.after), upgrade.digest, report)
            step = f"stop the cell, and start it with {upgrade.after}"
        if not operator.confirm([f"finish the upgrade to {upgrade.image}: {step}"]):
            return True
    _show_way_back(deployment, upgrade)  # now, because the next step may be interrupted
    is_healthy = complete(deployment, upgrade)
    remark = "" if is_healthy else ", but is degraded (see spare status)"
    operator.show(f"cell {config.cell.name} is serving with {upgrade.image}{remark}")
    return is_healthy


def _require_same_image(upgrade: Upgrade, open_mover: Callable[[], Mover | NfsMover]) -> None:
    """Refuse if the operator means another upgrade than the unfinished one."""
    try:
        image = open_mover().image_id
    except ImageError:
        if upgrade.is_restored:
            return  # Only the end of the pause remains, which needs no image on this machine.
        raise
    if image != upgrade.image:
        message = f"the upgrade to {upgrade.image} is unfinished, but the cell file selects {image}"
        raise DeployError(message, f'set image = "{upgrade.image}" under [service], or add --cancel')


def cancel_upgrade(deployment: Deployment) -> None:
    """Give up an interrupted upgrade, after a question. That does not undo it if the state was already replaced."""
    config, operator = deployment.config, deployment.operator
    deployment.require_own()
    require_settled(config)  # The running cell would be the unverified new one, which the next start gives up.
    _require_started(config)
    try:
        upgrade = unfinished_upgrade(config)
    except DeployError:
        upgrade = None  # This command is the remedy for a damaged record.
    if not operator.confirm(["accept requests again, with the image and state that the cell has now"]):
        return
    if not cancel(config):
        operator.show("no upgrade was unfinished")
    elif upgrade and (outcome := _outcome(config, upgrade)):
        operator.show(f"requests are accepted again, but {outcome}")
        _show_way_back(deployment, upgrade)
    else:
        operator.show("the upgrade is canceled")


def _require_started(config: Config) -> None:
    if config.cell.kind == "one-machine" and CellPaths.of(config).start_mark.exists():
        raise DeployError(f"the start of cell {config.cell.name} has not finished", "run `spare deploy` first")


def _outcome(config: Config, upgrade: Upgrade) -> str:
    """Say that the cell has the migrated state, or may have it. Return an empty string if it has the former one."""
    running = {domain.image for domain in look_at_servers(config).domains() if domain.image}
    if running and upgrade.image != upgrade.former_image:
        is_certain = may_be = upgrade.image in running
    else:
        is_certain, may_be = upgrade.is_restored, upgrade.may_be_restored
    if is_certain:
        return f"the upgrade had already replaced the state, and the cell runs {upgrade.image}"
    return "the upgrade may already have replaced the state; check the service's data" if may_be else ""


def _show_way_back(deployment: Deployment, upgrade: Upgrade) -> None:
    operator, image = deployment.operator, safe_text(upgrade.former_image)
    operator.show(f'To go back, set image = "{image}" under [service] in {deployment.config.path}, and run:')
    operator.show(f"  spare restore --fresh {shlex.quote(upgrade.before)}")
    operator.note("Going back loses every write since the upgrade.")


def confirm_and_begin(deployment: Deployment, migration: Migration) -> Upgrade | None:
    """Show the plan, and carry out steps 1 to 3. Return None for a dry run."""

    def migrate(pause_id: str) -> Upgrade:
        files = str(migration.old), str(migration.new)
        return Upgrade(
            pause_id, migration.image, migration.former_image, *files, migration.run(), may_be_restored=False
        )

    if not deployment.operator.confirm(deployment.plan_upgrade(migration.image, migration.plan(), migration.new)):
        return None
    # Whatever is slow or may be refused comes before the pause.
    deployment.prepare_upgrade()
    migration.archive()
    require_unpaired(deployment.config)  # A standby may have been created meanwhile.
    migration.stop_daemons()
    return begin(deployment.config, migrate, deployment.report)


def unfinished_upgrade(config: Config) -> Upgrade | None:
    """Return the upgrade that `complete` has not completed, if there is one.

    Raises:
        DeployError: its record is damaged.
    """
    try:
        return msgspec.json.decode(upgrade_record(config).read_bytes(), type=Upgrade)
    except FileNotFoundError:
        return None
    except (ValueError, msgspec.DecodeError) as error:
        raise DeployError(
            f"{upgrade_record(config)} is damaged: {error}", "run `spare service upgrade --cancel`"
        ) from error


def begin(config: Config, migrate: Callable[[str], Upgrade], report: Reporter) -> Upgrade:
    """Carry out steps 1 to 3. `migrate` is step 2, and receives the id of the pause.

    Raises:
        DeployError: a server cannot be paused.
    """
    pause_id = secrets.token_hex(16)
    try:
        _call_servers(
            config, Control.keep_pause(id=pause_id), "pause", "every server must be running; see `spare status`"
        )
        # Only now may a server stop answering. Until all refuse new requests, one could be executed without a reply.
        _call_servers(config, Control.drain_pause(), "finish its open requests", "see `spare status`")
        report("requests are paused")
        _write(config, upgrade := migrate(pause_id))
    except BaseException:
        try:
            _call_servers(config, Control.end_pause(id=pause_id), "resume", STILL_PAUSED)
            report("requests are accepted again; the service is unchanged")
        except DeployError as error:
            report(f"warning: {error}\n{error.hint}")
        raise
    return upgrade


def complete(deployment: Deployment, upgrade: Upgrade, confirm: Callable[[ImportedState], None] | None = None) -> bool:
    """Carry out steps 4 to 6, to which the operator has agreed. Return False if the new cell is degraded.

    `confirm` may raise to keep the new cell paused, after the deployment has compared it with its file.

    Raises:
        ControlError: a step has failed.
    """
    config, is_resumed = deployment.config, upgrade.is_restored
    try:
        if is_resumed:
            is_healthy = all(condition.effect != Effect.DEGRADED for condition in look(config).conditions())
        else:
            _write(config, upgrade := replace(upgrade, may_be_restored=True))
            state = ImportedState(Path(upgrade.after), upgrade.digest)
            is_healthy = deployment.replace_state(state, lambda _: True, fresh=True, pause_id=upgrade.pause_id)
            if confirm:
                confirm(state)
            _write(config, replace(upgrade, is_restored=True))
        hint = "start it with `spare deploy` if necessary, and repeat the command"
        _call_servers(config, Control.end_pause(id=upgrade.pause_id), "resume", hint)
    except BaseException:
        deployment.report(f"warning: {STILL_PAUSED}")
        raise
    remove_mark(upgrade_record(config))
    deployment.report("requests are accepted again")
    return (not is_resumed or deployment.confirm_front()) and is_healthy


def cancel(config: Config) -> bool:
    """End any pause, so that the running cell serves, and forget the upgrade. Return whether there was one.

    Raises:
        DeployError: a server does not answer.
    """
    hint = "start it with `spare deploy`, or restore one of the upgrade's state files with `spare restore --fresh`"
    answers = _call_servers(config, Control.end_pause(), "resume", f"{hint}; then cancel again")
    had_upgrade = upgrade_record(config).exists() or any(answer["has_ended"] for answer in answers)
    remove_mark(upgrade_record(config))
    return had_upgrade


def _write(config: Config, upgrade: Upgrade) -> None:
    replace_file(upgrade_record(config), msgspec.json.encode(upgrade))


def _call_servers[T](config: Config, call: Call[T], what: str, hint: str) -> list[T]:
    """Call all servers at once, and return their answers. Raise `DeployError` unless each has answered."""
    answers, errors = ask_all(config, call, timeout_s=CALL_S, limit_s=CALL_S)
    if any(isinstance(error, RequestRefused) and error.code == "not_found" for error in errors.values()):
        hint = "its release is too old; upgrade SPARE with `spare deploy` first"
    if errors:
        lines = [f"server {server} cannot {what}: {shortened(error)}" for server, error in errors.items()]
        raise DeployError("\n".join(lines), hint)
    return list(answers.values())
