"""The `Deployment` of a cell of hosts."""

import dataclasses
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from agreement.identifiers import MemberId
from replica_manager.admin.cell_view import ask_status, servers_here
from replica_manager.admin.connections import is_local
from replica_manager.admin.logs.entries import LogEntry, LogQuery
from replica_manager.admin.maintenance import leave_from_afar, wait_until_joined
from replica_manager.config.schema import Config
from replica_manager.deploy.catalog_users import with_catalog
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts import deployment, removal
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.host_lock import locking_hosts
from replica_manager.deploy.hosts.journals import journals_of, read_journals
from replica_manager.deploy.hosts.names import HostNames
from replica_manager.deploy.hosts.workstation import catalog_directory
from replica_manager.deploy.import_state import confirm_import
from replica_manager.deploy.interface import Operator, Options, PrepareStop
from replica_manager.deploy.last_writes import archived
from replica_manager.protocol.control_errors import AccessDenied, ControlError, ProcessError
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.state.started_role import StartedRole, started_role
from replica_manager.system.manual import locate_pages
lazy from replica_manager.deploy.machine.membership import leave


class Hosts:
    """See `Deployment`. The role makes the plan, so a dry run shows it instead of a question."""

    def __init__(self, config: Config, operator: Operator, options: Options) -> None:
        self.config = config
        self.operator = operator
        self.report = operator.wrapped_progress()
        self._options = options
        self._name = config.cell.name

    def deploy(self, *, fresh: bool, without: Sequence[int], accepts_loss: bool) -> bool:
        if without or accepts_loss:
            raise self.operator.usage_error(
                "on hosts, --without and --accept-loss are options of `spare server run`; "
                f"see {locate_pages('docs/operate/runbook.md#recovery_needed')}"
            )
        dry_run = self.operator.dry_run
        if fresh and not dry_run:
            self.operator.confirm([f"stop cell {self._name}, set all its data aside, and start it empty"])
        problems: list[str] = []
        with (
            self._locked(fresh=fresh),
            archived(self.config, self.operator) if fresh and not dry_run else nullcontext(),
        ):
            has_steps = deployment.deploy(
                self.config,
                self._options,
                self.report,
                discard_state=fresh,
                dry_run=dry_run,
                on_problem=problems.append,
            )
        is_well = self._conclude(lambda: started_role(self.config), has_steps=has_steps)
        return self._warn_of(problems) and is_well

    def _warn_of(self, problems: list[str]) -> bool:
        """Return whether there are none."""
        for problem in problems:
            self.operator.note(f"warning: {problem}")
        return not problems

    def confirm_front(self) -> bool:
        try:
            with locking_hosts(self.config, self._options):
                return deployment.deploy_companions(self.config, self._options, self.report)
        except ControlError as error:
            self.operator.note(f"warning: clients may not reach the cell: {error}")
            return False

    def stop(self) -> None:
        has_steps = deployment.stop_cell(self.config, self._options, self.report, dry_run=self.operator.dry_run)
        self._conclude(lambda: StartedRole("stopped"), has_steps=has_steps)

    def remove(self, *, purge: bool, left_out: Sequence[str]) -> None:
        config, dry_run = self.config, self.operator.dry_run
        if not dry_run:
            removal.removal_layouts(config, purge=purge)  # a refusal comes before the question
            data = "delete all its data there; only a backup can bring that back" if purge else "keep its data there"
            self.operator.confirm([f"stop cell {self._name}, and remove its units and settings from its hosts", data])
        has_steps = removal.undeploy(
            config, self._options, self.report, purge=purge, left_out=left_out, dry_run=dry_run
        )
        self._conclude(lambda: StartedRole("removed"), has_steps=has_steps)

    def _locked(self, *, fresh: bool) -> AbstractContextManager[None]:
        """A cell that is to be replaced is paused before its deployment begins, so the hosts are locked earlier."""
        return locking_hosts(self.config, self._options, dry_run=self.operator.dry_run) if fresh else nullcontext()

    def _conclude(self, find_role: Callable[[], StartedRole], *, has_steps: bool) -> bool:
        """Tell the operator what the cell does now. Return False if that needs attention."""
        if self.operator.dry_run and has_steps:
            self.operator.show("dry run: nothing was changed")
            return True
        role = find_role()
        self.operator.show(f"cell {self._name} is {role.text}" + ("" if has_steps else "; nothing to do"))
        if role.warning:
            self.operator.note(f"warning: {role.warning}")
        return not role.warning

    def require_own(self) -> None:
        """See `Deployment`. The members on hosts accept only a certificate of their own cell."""

    def settle(self) -> None:
        """See `Deployment`. Hosts hide nothing."""

    def local_config(self) -> Config:
        """See `Deployment`. It names the catalog from which a deployment copies the images."""
        config = self.config
        catalog = catalog_directory(Request(str(config.path), images=str(self._options.images or "")), config)
        return with_catalog(config, catalog)

    def replaces_state(self, *, fresh: bool) -> bool:
        """See `Deployment`. Only the role can tell a state from an unfinished restore, so it refuses later."""
        return fresh

    def replace_state(
        self, state: ImportedState, prepare_stop: PrepareStop, *, fresh: bool, pause_id: str = ""
    ) -> bool:
        config, dry_run = self.config, self.operator.dry_run
        problems: list[str] = []
        with self._locked(fresh=fresh):
            if fresh and not dry_run:
                prepare_stop([f"stop cell {self._name}, and set all its data aside"])
            deployment.deploy(
                config,
                self._options,
                self.report,
                imported=state,
                discard_state=fresh,
                dry_run=dry_run,
                pause_id=pause_id,
                on_problem=problems.append,
            )
        if not dry_run:
            confirm_import(config, state, self.report)
        return self._warn_of(problems)

    def plan_upgrade(self, image: str, steps: list[str], file: Path) -> list[str]:
        """See `Deployment`. The refusals come in `prepare_upgrade`."""
        return [
            f"copy {image} to the servers, and apply the cell file",
            *steps,
            f"stop the cell, set its logs and disks aside, and start it with {file}",
        ]

    def prepare_upgrade(self) -> None:
        deployment.deploy(self.config, self._options, self.report, prepares_upgrade=True)

    def leave(self, server: int) -> None:
        if server in servers_here(self.config):
            leave(self.config, server, self.report)
        else:
            leave_from_afar(self.config, server, self.report)

    def join(self, server: int, limit_s: float) -> None:
        config, member = self.config, MemberId.server(server)
        by_hand = f"start it on its host: systemctl start spare-server@{HostNames.of(config).member_instance(member)}"
        status = ask_status(config, member)
        if isinstance(status, ControlError):
            if is_local(config, member):
                raise self.operator.usage_error(f"{by_hand}; it then joins automatically")
            if isinstance(status, AccessDenied):
                raise AccessDenied(str(status), f"{by_hand}\n{status.hint}") from status
            options = dataclasses.replace(self._options, timeout_s=self._options.timeout_s or round(limit_s))
            try:
                deployment.start_member(config, options, member, self.report)
            except DeployError as error:
                raise ProcessError(str(error), f"{error.hint}\nor {by_hand}".lstrip()) from error
        wait_until_joined(config, server, self.operator.progress(), limit_s)

    def changing_membership(self) -> AbstractContextManager[object]:
        """See `Deployment`. On hosts, `deploy` has started them."""
        return nullcontext()

    def read_logs(
        self, query: LogQuery, on_host: Callable[[str, str], None], *, is_following: bool
    ) -> tuple[Iterable[LogEntry], list[str]]:
        journals = journals_of(self.config, self._options.ssh_user, self._options.ssh_config)
        entries = read_journals(self.config, journals, query, on_host, is_following=is_following)
        return entries, [journal.units.host for journal in journals]
