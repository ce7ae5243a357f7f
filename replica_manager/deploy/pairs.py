"""Creates, promotes and detaches a standby for an operator. The two cells may be of different kinds.

`state.standby` makes the decisions. This module asks the operator, and changes the two deployments.
"""

from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path

from replica_manager.admin.cell_view import look_at_servers
from replica_manager.admin.fault_model import fault_model
from replica_manager.config.findings import ConfigError
from replica_manager.config.schema import Config
from replica_manager.deploy.archive import archive_last_updates
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import sections
from replica_manager.deploy.hosts.deployment import check_deployment, request_of
from replica_manager.deploy.hosts.followers import Follower, follower_host, revoke
from replica_manager.deploy.hosts.front.certificates import share_account
from replica_manager.deploy.hosts.front.gateways import Gateways
from replica_manager.deploy.hosts.host_lock import locking_hosts
from replica_manager.deploy.hosts.pair_records import deploy_records
from replica_manager.deploy.hosts.playbook import Report
from replica_manager.deploy.hosts.sharing import claims_of, require_no_conflict
from replica_manager.deploy.interface import Deployment, Operator, Options
from replica_manager.deploy.last_writes import replace_state
from replica_manager.deploy.machine.follower_process import start_follower
from replica_manager.deploy.machine.proxy_process import restart_proxy
from replica_manager.records.standby_pair import (
    Pair,
    StandbyError,
    as_primary,
    as_standby,
    locked,
    other_cell,
    records_of,
)
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.state.standby import decisions, roles
from replica_manager.state.standby.follower import is_followed_here
from replica_manager.state.standby.front_keys import require_front_key, require_gateway_key
from replica_manager.state.standby.procedures import Cells, NewCells


def create(
    cells: Cells, standby: Deployment, operator: Operator, options: Options, *, waits: bool, fresh: bool, place: Path
) -> bool:
    """Start a standby from a backup of the primary, or let an existing one catch up.

    Return False if one of the cells, or its front, needs the operator's attention.

    Args:
        standby: the other cell's deployment, whose operator has agreed to everything.
        place: that cell's directory or file, as the operator has named it.
    """
    outcomes: list[bool] = []
    connect = partial(_connect, cells, options)
    cells = NewCells(
        cells.primary,
        cells.standby,
        cells.report,
        cells.new_socket,
        archive=partial(archive_last_updates, cells.standby, cells.report, operator.note),
        start=lambda state: outcomes.append(_start(cells.primary, standby, state, fresh=fresh)),
        start_clients=lambda pair: outcomes.append(connect(pair)),
        stack=ExitStack(),
    )
    own, name = cells.names
    with locked(cells.primary), cells.stack:
        cells.check(waits=waits)
        pair = decisions.check_create(cells)
        is_new = pair is None
        require_front_key(cells.primary.path, cells.standby.path)
        require_gateway_key(cells.primary, cells.standby)
        check_pair(cells.primary, cells.standby, options)
        if fresh and not is_new:  # not an error, because an interrupted command is repeated with the same options
            advice = "to replace it, first run `spare standby detach`"
            cells.report(f"warning: the standby {name} keeps its state; {advice}")
        is_replaced = is_new and _replaces_state(standby, fresh=fresh)
        plan = [f"stop cell {name} and set its state aside, with any writes that {own} lacks"] * is_replaced
        plan += [f"start cell {name} from a backup of {own}"] * is_new + [f"copy the updates of {own} to {name}"]
        plan += [f"make {own} answer only while {name} and the follower run"] * waits
        if not (operator if is_replaced else operator.confirmed()).confirm(plan):
            return True
        for config in (cells.primary, cells.standby):
            if config.cell.kind == "hosts":
                cells.stack.enter_context(locking_hosts(config, options))
        with cells.creating() if is_new else nullcontext():
            result = decisions.create(cells, pair, waits=waits)
        pair = decisions.recorded(cells)
        for config in (cells.standby, cells.primary):
            deploy_records(config, options, cells.report)
    operator.show(result)
    if not cells.primary.cell.kind == cells.standby.cell.kind == "hosts":
        operator.show(f"keep `spare standby follow {place}` running" + "; replies wait for it" * pair.waits)
    return all(outcomes)


def _replaces_state(standby: Deployment, *, fresh: bool) -> bool:
    """Return whether the standby has a state that would be lost. Without `fresh`, such a state is a usage error."""
    config = standby.config
    standby.local_config()  # An error in the file must show before the backup is taken.
    if not fresh and look_at_servers(config).answers:
        raise standby.operator.usage_error(
            f"the cell {config.cell.name} already has a state; to replace it, add --fresh"
        )
    return standby.replaces_state(fresh=fresh)


def _start(primary: Config, standby: Deployment, state: ImportedState, *, fresh: bool) -> bool:
    if standby.config.cell.kind == "hosts":
        share_account(primary, standby.config)
    return replace_state(standby, state, f"start it from a backup of {primary.cell.name}", fresh=fresh)


def _connect(cells: Cells, options: Options, pair: Pair) -> bool:
    """Connect the primary's proxies to the standby, and start a follower if the cells are on hosts or replies wait."""
    if cells.primary.cell.kind == "one-machine" and fault_model(cells.primary.cell).has_proxy:
        restart_proxy(cells.primary, cells.report)
    is_reachable = deploy_pair(cells.primary, cells.standby, options, cells.report)
    if pair.waits and not is_followed_here(cells.standby):
        start_follower(cells.primary, cells.standby, cells.report)
    return is_reachable


def promote(cells: Cells, operator: Operator, options: Options, *, accepts_loss: bool) -> None:
    """Make the standby serve in the primary's place."""
    with locked(cells.primary):
        pair = roles.choose(decisions.recorded(cells), "promoting")
        roles.require_current(cells.primary, "promoting")
        plan = [f"stop the writes of cell {pair.primary} for good", f"make cell {pair.standby} serve"]
        plan += ["lose the writes that cannot be copied any more"] * accepts_loss
        if names := cells.differences():
            cells.report(f"warning: cell {pair.standby} runs the service with other settings: {', '.join(names)}")
        if operator.confirm(plan):
            operator.show(decisions.promote(cells, accepts_loss=accepts_loss))
            finish_pair(cells.primary, cells.standby, options, cells.report)


def detach(primary: Config, operator: Operator, options: Options, *, force: bool) -> None:
    """Let the primary go on without its standby, whose cell file may be lost."""
    standby, report = None, operator.progress()
    with locked(primary):
        if own := records_of(primary).own:
            try:
                standby = other_cell(primary, own)
            except ConfigError, StandbyError:
                report(f"warning: {own.standby_file} cannot be read; never promote that cell from another workstation")
        cells = Cells(primary, standby, report)
        pair, doubt = decisions.check_detach(cells, force=force)
        if own and own.history == pair.history:
            roles.require_current(primary, "detaching")
        plan = [f"give up the standby {pair.standby} for good"] + ["lose any writes that only it has"] * bool(doubt)
        if not operator.confirm(plan):
            return
        if operator != operator.confirmed():  # The primary may have failed while the question was open.
            pair, doubt = decisions.check_detach(cells, force=force)
        result = decisions.detach(cells, pair, doubt)
        finish_pair(primary, standby if pair.standby == cells.names[1] else None, options, report)
    operator.show(result)


# -- what changes on hosts, apart from the members -------------------------------------------------------------


def check_pair(primary: Config, standby: Config, options: Options) -> None:
    """Raise `DeployError` if the standby or its follower could not be deployed. Changes nothing."""
    if standby.cell.kind != "hosts":
        return
    check_deployment(standby, options, lambda _: None)
    if standby.front.address and standby.front.address == primary.front.address:
        message = f"the fronts of both cells have the address {standby.front.address}, and would compete for it"
        raise DeployError(message, f"change `address` in [front] of {standby.path}")
    if primary.cell.kind == "hosts":
        follower_host(primary, standby)
        own, other = ({section.host for section in sections(cell).values()} for cell in (primary, standby))
        for host in sorted(own & other):
            present = {primary.cell.name: claims_of(primary, host)}
            require_no_conflict(standby.cell.name, claims_of(standby, host), host, present)


def deploy_pair(primary: Config, standby: Config, options: Options, report: Report) -> bool:
    """Start the follower, and let the primary's proxies reach the standby. Raises as `deployment.deploy`.

    Return False if clients may not reach the primary.
    """
    if not primary.cell.kind == standby.cell.kind == "hosts":
        return True
    Follower(primary, standby, request_of(standby, options), options, report).converge()
    if (former := as_standby(primary)) and former.primary == standby.cell.name:  # the way back after a disaster
        Follower(standby, primary, request_of(primary, options), options, report).remove()
    if not fault_model(primary.cell).has_proxy:
        return True
    (gateways := Gateways(primary, request_of(primary, options), options, report)).deploy()
    return not gateways.needs_attention


def finish_pair(primary: Config, standby: Config | None, options: Options, report: Report) -> None:
    """After a promotion or a detachment, tell the hosts and remove the follower. Clients do not depend on this."""
    if (pair := as_primary(primary)) is None:
        return
    if standby and pair.is_promoted:
        deploy_records(standby, options, report)
    deploy_records(primary, options, report)
    if primary.cell.kind != "hosts":
        return
    if standby is None:
        revoke(primary, pair.standby, report)
        report(f"warning: the follower's host is unknown; disable spare-follower@{pair.standby} there")
        return
    try:
        Follower(primary, standby, request_of(standby, options), options, report).converge()
    except DeployError as error:
        report(f"warning: {error}\nthe follower is still installed; run the command again")
    if pair.phase == "promoted" and standby.front.is_enabled:
        then = "; `spare certificate status` there shows its certificates" * bool(standby.front.acme_directory)
        report(f"send the site's clients to the front of cell {standby.cell.name}{then}")
