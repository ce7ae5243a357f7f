"""The `Deployment` of a one-machine cell."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from images.services.schema import DESCRIPTION_FILE
from replica_manager.admin.cell_view import look_at_servers, servers_here
from replica_manager.admin.local_catalog import local_catalog
from replica_manager.admin.logs.collected_file import CollectedFile
from replica_manager.admin.logs.entries import LogEntry, LogQuery
from replica_manager.admin.maintenance import leave_from_afar
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import no_longer_paused
from replica_manager.deploy.interface import Operator, Options, PrepareStop
from replica_manager.deploy.last_writes import archived
from replica_manager.deploy.machine import membership
from replica_manager.deploy.machine.apply import apply_file, require_joinable
from replica_manager.deploy.machine.directories import require_own, require_unmoved
from replica_manager.deploy.machine.down import plan_fresh
from replica_manager.deploy.machine.former_state import (
    find_kept,
    has_state,
    hidden_state,
    put_back,
    require_settled,
    settle,
)
from replica_manager.deploy.machine.network.cell_network import network_of
from replica_manager.deploy.machine.procedures import (
    cell_lock,
    replacement_lines,
    require_outside,
    start_cell,
    start_locked,
    started_config,
    stop_cell,
    stop_locked,
)
from replica_manager.deploy.machine.proxy_process import restart_gateway
from replica_manager.deploy.machine.restart_plan import Restart, kept_pauses
from replica_manager.deploy.machine.up import check_start, clear_leftovers, find_disks, has_running_member
from replica_manager.hypervisor.boot_image import image_name, image_problem
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.protocol.status import NO_STATUS
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.server.domains.disks import find_unused
from replica_manager.state.presence import forget_promotion, record_presence
from replica_manager.state.standby.roles import require_may_start
from replica_manager.state.starting import Disks
lazy from replica_manager.services.site import open_site


class OneMachine:
    """See `Deployment`.

    A method that replaces the state checks the cell file before it stops the cell, so that a refusal leaves the cell
    serving. It holds the lock from the stop to the start, so that no other command starts the cell in between.
    """

    def __init__(self, config: Config, operator: Operator, options: Options) -> None:
        self.config = config
        self.operator = operator
        self.report = operator.progress()
        self._options = options

    def deploy(self, *, fresh: bool, without: Sequence[int], accepts_loss: bool) -> bool:
        self._require_no_host_option()
        config, operator = self.prepared_config(), self.operator
        require_own(config)  # before locking, as in `start_cell`
        with cell_lock(config, operator):
            if not fresh:
                require_joinable(config)
            elif has_running_member(config):
                require_may_start(config, fresh=True)
                check_start(config, fresh=True, imports=False)
                if not operator.confirm([*self._replacement_steps(), "start it empty"]):
                    return True
                operator = operator.confirmed()
                with archived(config, operator):
                    self._stop_for_new_state(operator, "")

            def apply() -> None:
                apply_file(config, operator, restarts_all=False, limit_s=self._options.timeout_s)

            restart = Restart(without, accepts_loss, wait_s=self._options.timeout_s)
            is_healthy = start_locked(config, operator, restart, None, "", fresh=fresh, apply=apply)
        if not fresh:
            self._note_other_images(config)
        return is_healthy

    def _note_other_images(self, config: Config) -> None:
        """A cell keeps its image until a roll-out or an upgrade, whatever the cell file selects."""
        answers = look_at_servers(config).answers
        for server in config.server:
            domains = answers.get(server.id, NO_STATUS).own_domains
            used = sorted({domain.image for domain in domains if domain.image and domain.role != "retired"})
            if used and server.image and (chosen := image_name(config, server.id, server.image)) not in used:
                advice = f"`spare image roll` or `spare service upgrade` changes it to {chosen}"
                self.report(f"note: server {server.id} runs {used[0]}; {advice}")

    def prepared_config(self) -> Config:
        """Return the checked configuration for a start.

        This builds the first image of an NFS site. Other sites have build steps, which run only if the operator asks.
        """
        has_site = self.config.service.listen == "framed" and self.config.path.with_name(DESCRIPTION_FILE).exists()
        if has_site and not self.operator.dry_run and image_problem(self.config, self.config.server[0]):
            site = open_site(self.config.path.parent, catalog := local_catalog(self.config))
            if site.description.nfs and site.description.name == self.config.service.image:
                site.build(catalog, self.operator.build_progress())
        return self.operator.checked_config()

    def apply(self, *, restarts_all: bool, limit_s: float | None) -> None:
        """Apply the cell file to the running members. Unlike `deploy`, this starts none that has stopped."""
        with cell_lock(self.config, self.operator):
            require_joinable(self.config)
            apply_file(self.config, self.operator, restarts_all=restarts_all, limit_s=limit_s)

    def start_from_file(self, file: Path, digest: str, *, fresh: bool) -> bool:
        """Start a stopped cell with a state file. Unlike `replace_state`, this never stops a cell."""
        return start_cell(self.operator.checked_config(), self.operator, Restart(), file, digest, fresh=fresh)

    def stop(self) -> None:
        self.remove(purge=False, left_out=())

    def remove(self, *, purge: bool, left_out: Sequence[str]) -> None:
        """See `Deployment`. A stopped cell has no set-up on this machine apart from its state."""
        self._require_no_host_option(left_out)
        stop_cell(started_config(self.config, purge=purge), self.operator, purge=purge)

    def _require_no_host_option(self, left_out: Sequence[str] = ()) -> None:
        options = self._options
        given = {
            "--package": options.package,
            "--images": options.images,
            "--ssh-user": options.ssh_user,
            "--ssh-config": options.ssh_config,
            "--ask-sudo-password": options.asks_sudo_password,
            "--without": left_out,
        }
        for name in filter(given.get, given):
            raise self.operator.usage_error(f"{name} applies only to a cell of hosts, but this is a one-machine cell")

    def require_own(self) -> None:
        require_own(self.config)
        require_unmoved(self.config)

    def settle(self) -> None:
        with cell_lock(self.config, self.operator):
            if not (self.operator.dry_run or has_running_member(self.config)):
                settle(self.config, self.report)

    def local_config(self) -> Config:
        return self.operator.checked_config()

    def replaces_state(self, *, fresh: bool) -> bool:
        """See `Deployment`. The members of an interrupted first import may run, but have no state of their own yet."""
        config = self.config
        require_own(config)
        disks = find_disks(config)
        is_unfinished = disks in (Disks.UNFINISHED_BOOTSTRAP, Disks.UNFINISHED_RESTORE)
        is_in_use = has_state(config) or disks is Disks.REMAINS or (has_running_member(config) and not is_unfinished)
        if is_in_use and not fresh:
            message = f"the cell {config.cell.name} already has a state; to replace it, add --fresh"
            raise self.operator.usage_error(message)
        return is_in_use

    def replace_state(
        self, state: ImportedState, prepare_stop: PrepareStop, *, fresh: bool, pause_id: str = ""
    ) -> bool:
        operator = self.operator
        require_own(self.config)  # before locking, as in `start_cell`
        with cell_lock(self.config, operator):
            is_replacement = self.replaces_state(fresh=fresh)
            checked = operator.checked_config()
            self._require_paused(pause_id)
            if pause_id:
                operator = operator.confirmed()
            if is_replacement or has_running_member(checked):
                check_start(checked, fresh=fresh, imports=True)
                require_outside(state.path, self._old_state(), operator)
                steps = self._replacement_steps()
                if not (prepare_stop(steps) if is_replacement else operator.confirm(steps, needs_answer=False)):
                    return True
                # Without `fresh`, the start refuses if a client has been answered in the meantime.
                operator = operator.confirmed()
                self._stop_for_new_state(operator, state.digest)
                self._require_paused(pause_id)  # The operator may have ended it until the servers stopped.
                if pause_id:  # Undo an earlier attempt. Its advice to the operator would mislead here.
                    settle(checked, lambda _: None)
            restart = Restart(pause_id=pause_id, wait_s=self._options.timeout_s)
            return start_locked(
                checked,
                operator,
                restart,
                state.path,
                state.digest,
                fresh=fresh,
                standby=state.standby,
                is_restore=True,
            )

    def confirm_front(self) -> bool:
        """See `Deployment`. Only a cell of hosts has one."""
        return True

    def put_back(self, time: str) -> None:
        """Exchange the state of a stopped cell for one that `--fresh` has kept."""
        config, operator = self.config, self.operator
        require_own(config)  # before locking, as in `start_cell`
        with cell_lock(config, operator):
            require_unmoved(config)
            require_settled(config, except_time=time)
            require_may_start(config, fresh=True)
            check_start(config, fresh=True, imports=True)
            kept = find_kept(config, time)
            if has_running_member(config):
                raise operator.usage_error(f"the cell {config.cell.name} is running: run `spare deploy --stop` first")
            if operator.confirm([*replacement_lines(plan_fresh(config)), *(f"put {path} back" for path in kept)]):
                clear_leftovers(config, network_of(config), self.report)
                record_presence(config, self.report, has_state=True)
                put_back(config, time, self.report)
                forget_promotion(config)
                self.report(f"the state of {time} is back; `spare deploy` starts it")

    def _old_state(self) -> list[Path]:
        return [*plan_fresh(self.config), *hidden_state(self.config)]

    def _replacement_steps(self) -> list[str]:
        stop = [f"stop cell {self.config.cell.name}"] if has_running_member(self.config) else []
        return [*stop, *replacement_lines(self._old_state())]

    def _stop_for_new_state(self, operator: Operator, digest: str) -> None:
        require_may_start(self.config, fresh=True, digest=digest)  # A standby may have been created meanwhile.
        stop_locked(started_config(self.config, purge=False), operator, purge=False)

    def _require_paused(self, pause_id: str) -> None:
        for server, kept_id in kept_pauses(self.config).items():
            if pause_id not in ("", kept_id):
                raise no_longer_paused(f"server {server}")

    def plan_upgrade(self, image: str, steps: list[str], file: Path) -> list[str]:
        """See `Deployment`. An upgrade deletes the members' directories, but saves only the running state."""
        config = self.config
        check_start(config, fresh=True, imports=True)
        require_outside(file, self._old_state(), self.operator)
        unused = [disk for server in config.server for disk in find_unused(config, server.id)]
        deleted = set(plan_fresh(config))
        if found := [disk.path for disk in unused if disk.is_of_former_cell and deleted & set(disk.path.parents)]:
            paths = ", ".join(map(str, dict.fromkeys(found)))
            message = f"the upgrade would delete files that may have writes which the cell lacks: {paths}"
            raise ProcessError(message, "move them out of the cell's directories, or delete them if they may be lost")
        return [*steps, f"stop the cell, delete its logs and disks, and start it with {file}"]

    def prepare_upgrade(self) -> None:
        """See `Deployment`. The servers use this machine's catalog, so they have the image already."""

    def leave(self, server: int) -> None:
        if server in servers_here(self.config):
            require_own(self.config)
            membership.leave(self.config, server, self.report)
        else:
            leave_from_afar(self.config, server, self.report)

    def join(self, server: int, limit_s: float) -> None:
        require_own(self.config)
        membership.join(self.config, server, network_of(self.config), self.report, limit_s)

    @contextmanager
    def changing_membership(self) -> Iterator[None]:
        """See `Deployment`. Afterwards, the servers that the file lacks are stopped."""
        with membership.following_the_file(self.config, self.report):
            yield
        restart_gateway(self.config, self.report)

    def read_logs(
        self, query: LogQuery, on_host: Callable[[str, str], None], *, is_following: bool
    ) -> tuple[Iterable[LogEntry], list[str]]:
        file = CollectedFile(CellPaths.of(self.config).log_directory)
        return (file.follow if is_following else file.read)(query), []


def one_machine(config: Config, operator: Operator) -> OneMachine:
    """Return the deployment for a command that only one-machine cells have."""
    if config.cell.kind != "one-machine":
        raise operator.usage_error(
            "this cell runs on several hosts: use `spare deploy` to start it or to apply its cell file, "
            "`spare deploy --stop` to stop it, and `spare restore` to import a state; on a host, "
            "`spare server run --id N` runs one server"
        )
    return OneMachine(config, operator, Options())
