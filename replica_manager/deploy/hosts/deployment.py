"""The operations on a cell of hosts. Each can be repeated after a failure, and continues where it stopped."""

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from agreement.identifiers import MemberId
from replica_manager.admin.byzantine.orders import current_membership
from replica_manager.admin.byzantine.reconfiguration import (
    reconfigure,
    refresh_keys,
    try_to_enrol_tpms,
    wait_until_whole,
)
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.operations import prepare_stop
from replica_manager.admin.pki.distribution import distribute
from replica_manager.admin.pki.former_keys import revoke_former_keys
from replica_manager.config.key_files import member_name
from replica_manager.config.loader import load, read_text
from replica_manager.config.paths import key_directory, upgrade_record
from replica_manager.config.schema import Config
from replica_manager.deploy.catalog_users import note_user, with_catalog
from replica_manager.deploy.errors import DeployError, HostsFailed, StillAlive
from replica_manager.deploy.hosts.archivers import archiver_files, deploy_archivers
from replica_manager.deploy.hosts.cell_file import Host, move_member, sections, title
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.followers import followers_of
from replica_manager.deploy.hosts.former_hosts import clear_former_hosts, remember_hosts
from replica_manager.deploy.hosts.front.gateways import Gateways
from replica_manager.deploy.hosts.host_keys import AUTHORITY_KEY, erase_server_keys
from replica_manager.deploy.hosts.host_lock import locking_hosts
from replica_manager.deploy.hosts.layout import host_config, require_deployable
from replica_manager.deploy.hosts.pair_records import deploy_records
from replica_manager.deploy.hosts.playbook import Report, run_role
from replica_manager.deploy.hosts.workstation import catalog_directory
from replica_manager.deploy.interface import Options
from replica_manager.protocol.control_errors import ControlError
from replica_manager.records.standby_pair import as_standby, primary_record
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.state.standby.roles import require_may_start, warn_of_lost_records
from replica_manager.system.durable_files import remove_mark
lazy from replica_manager.deploy.hosts.recovery.ssh_trust import exposures


def deploy(
    config: Config,
    options: Options,
    report: Report,
    *,
    imported: ImportedState | None = None,
    discard_state: bool = False,
    dry_run: bool = False,
    pause_id: str = "",
    prepares_upgrade: bool = False,
    on_problem: Callable[[str], None] = lambda _: None,
) -> bool:
    """Make the hosts run the cell in `config`, and wait until it serves. Return whether there was anything to do.

    Args:
        config: the loaded cell file.
        options: where the supplies are, and how to reach the hosts.
        report: receives the plan and the progress.
        imported: a verified state file with its digest, from which to bootstrap.
        discard_state: set any existing state aside, and bootstrap again.
        dry_run: only report the plan.
        pause_id: refuse unless every server is paused under this id.
        prepares_upgrade: deliver the images of the cell file, even if the running cell could do without them.
        on_problem: is told why the cell needs attention although it serves; `report` has got the details.

    Raises:
        DeployError: the deployment was refused, or a step failed.
    """
    state = {"state_file": str(imported.path.resolve()), "state_digest": imported.digest} if imported else {}
    state |= {"standby": imported.standby} if imported else {}
    require_may_start(config, fresh=discard_state or imported is not None, digest=imported.digest if imported else "")
    warn_of_lost_records(config, report)
    if (pair := as_standby(config)) and pair.phase == "creating" and imported is None:
        hint = f"run `spare standby create` again in the directory of {pair.primary}, or `spare standby detach`"
        raise DeployError(f"the creation of the standby {pair.standby} has not finished", hint)
    check_deployment(config, options, report)
    if fault_model(config.cell).liars_max:
        _warn_of_ssh_settings(config, options, report)
    request = request_of(config, options, dry_run=dry_run)
    followers = followers_of(config, request, options, report)
    with locking_hosts(config, options, dry_run=dry_run):
        flags = {"discard_state": discard_state, "dry_run": dry_run, "prepares_upgrade": prepares_upgrade}
        if not (dry_run or discard_state or imported):  # A bootstrap deletes the hosts' records.
            deploy_records(config, options, report)
            # No server is restarted while another one casts plain votes.
            try_to_enrol_tpms(config, report, keeps_pcrs=True)
        if not dry_run:
            note_user(with_catalog(config, catalog_directory(request, config)))
        has_steps = _run(config, options, report, pause_id=pause_id, **flags, **state)
        if discard_state and not (pause_id or dry_run):  # An unfinished upgrade must not bring its state back.
            remove_mark(upgrade_record(config))
        has_membership = fault_model(config.cell).has_membership
        if has_membership and dry_run:
            report("`spare cell reconfigure --dry-run` shows the changes to the membership of a running cell")
        elif has_membership:
            erase_server_keys(config, key_directory(config))
            has_steps |= _admit(config, options, report)
            if imported:  # a resumed restore leaves its marks and files on the hosts until the cell is whole
                _run(config, options, report, pause_id=pause_id)
        if not dry_run and revoke_former_keys(key_directory(config), config.cell.name):
            has_steps = True
            if distribute(config):
                on_problem("some members still accept the members' former keys; run `spare deploy` again")
        for follower in followers:
            has_steps |= follower.converge()
        if pair and pair.phase == "detached" and (discard_state or imported) and not dry_run:
            remove_mark(primary_record(config))  # it is an ordinary cell now
        has_steps |= (gateways := Gateways(config, request, options, report)).deploy()
        if gateways.needs_attention:
            on_problem("clients may not reach the cell; see above")
        has_steps |= deploy_archivers(config, request, options, report)
        is_clear = dry_run or clear_former_hosts(config, deployable_text(config), options, report)
        if not is_clear and (discard_state or imported):  # Only a bootstrap moves members. Any other run is a retry.
            on_problem("a former host keeps the authority's key; see above")
    return has_steps


def check_deployment(config: Config, options: Options, report: Report) -> None:
    """Refuse, without contacting a host, what would fail after the members have changed. Raises as `deploy`."""
    deployable_text(config)
    Gateways(config, request_of(config, options), options, report).check()
    archiver_files(config)


def _warn_of_ssh_settings(config: Config, options: Options, report: Report) -> None:
    with contextlib.suppress(DeployError):  # If SSH cannot run, the first connection says so.
        for section in sections(config).values():
            for warning in exposures(Host.of(section), options):
                report(warning)


def _admit(config: Config, options: Options, report: Report, *refreshed: str) -> bool:
    """Replace these keys, or else apply the file to the membership. Wait until the cell is whole, if it can be."""
    # An image implies some of the agreed settings, and `config` was read without the catalog in `options`.
    if read := host_config(str(read_text(config.path)), catalog_directory(request_of(config, options), config)):
        config = replace(config, service=read.service, http=read.http)
    limit_s = options.timeout_s or 2 * config.timeouts.boot_ms / 1000
    steps = refresh_keys(config, refreshed, report, limit_s) if refreshed else reconfigure(config, report, limit_s)
    wait_until_whole(config, report, limit_s)
    return bool(steps)


def stop_cell(config: Config, options: Options, report: Report, *, dry_run: bool = False) -> bool:
    """Stop the gateways and then all members. Return whether any was running. They start again with their hosts.

    Raises:
        DeployError: a host cannot be reached. The members on the other hosts have stopped.
    """
    with locking_hosts(config, options, dry_run=dry_run):
        if not dry_run:
            prepare_stop(config, report)
        had_gateway = Gateways(config, request_of(config, options, dry_run=dry_run), options, report).stop()
        return _run(config, options, report, action="stop", dry_run=dry_run) or had_gateway


def start_member(config: Config, options: Options, member: MemberId, report: Report) -> None:
    """Start one member. For a server, wait until it serves.

    Raises:
        DeployError: it is not installed, or does not start.
    """
    with locking_hosts(config, options):
        _run(config, options, report, action="start", member=member_name(member))


def replace_member(
    config: Config,
    options: Options,
    member: MemberId,
    host: Host,
    report: Report,
    *,
    private_address: str = "",
    public_address: str = "",
    dry_run: bool = False,
) -> bool:
    """Set a member up on `host`, with a new key, and record that in the cell file. See `move_member`.

    A member that still runs is retired on its former host, but only after `host` has all its supplies. Return False
    if a former host keeps the authority's key, or as `deploy_companions` does.

    Raises:
        DeployError: the cell cannot do without the member, or a step failed.
    """
    former = deployable_text(config)
    if member not in sections(config):
        raise DeployError(f"the cell has no {title(member)}", "see `spare topology`")
    text = move_member(former, member, host, private_address, public_address)
    moved = host_config(text, Path(config.hypervisor.image_dir))
    assert moved is not None
    change = {"action": "replace", "member": member_name(member), "cell_text": "" if text == former else text}
    request = request_of(config, options, dry_run=dry_run, **change)
    with locking_hosts(config, options, dry_run=dry_run):
        if not dry_run and (key_directory(config) / AUTHORITY_KEY).exists():  # Without it, the role refuses.
            remember_hosts(config)
        try:
            _run_role(config, moved, replace(request, may_be_alive=True), options, report)
        except StillAlive:
            _retire(config, options, member, report, dry_run=dry_run)
            if not dry_run:
                _run_role(config, moved, request, options, report)
        if dry_run:
            return True
        config = load(config.path)
        if fault_model(config.cell).has_membership:
            _admit(config, options, report, str(member))
        is_clear = clear_former_hosts(config, text, options, report)
        # Each has a copy of the cell file, and one may have run on the lost host.
        return deploy_companions(config, options, report) and is_clear


def deploy_companions(config: Config, options: Options, report: Report) -> bool:
    """Deploy what runs beside the members: a pair's records, the followers, the gateways and the archivers.

    Return False if clients may not reach the cell; `report` has got the reason.
    """
    request = request_of(config, options)
    deploy_records(config, options, report)
    for follower in followers_of(config, request, options, report):
        follower.converge()
    (gateways := Gateways(config, request, options, report)).deploy()
    deploy_archivers(config, request, options, report)
    return not gateways.needs_attention


def _retire(config: Config, options: Options, member: MemberId, report: Report, *, dry_run: bool) -> None:
    """Stop `member` for good on the host that `config` names. A host that may lie cannot prevent its replacement."""
    try:
        _run(config, options, report, action="retire", member=member_name(member), dry_run=dry_run)
    except DeployError as error:
        if not fault_model(config.cell).liars_max:
            raise
        report(f"warning: {error}\n{title(member)} was not stopped there; the revocation of its keys shuts it out")


def _run(config: Config, options: Options, report: Report, **fields: Any) -> bool:
    deployable_text(config)
    return _run_role(config, config, request_of(config, options, **fields), options, report)


def _run_role(config: Config, target: Config, request: Request, options: Options, report: Report) -> bool:
    """Run the role for the hosts in `target`. If up to `f` hosts that may lie fail a step, repeat it without them."""
    liars_max = fault_model(config.cell).liars_max
    if not liars_max or request.action not in ("deploy", "replace") or request.dry_run:
        return run_role(target, request, options, report)
    with contextlib.suppress(ControlError):  # A new host gets the newest epoch, if there is a cell that can name it.
        current_membership(config)
    failure: HostsFailed | None = None
    while True:
        try:
            return run_role(target, request, options, report)
        except HostsFailed as error:
            failure, left_out = failure or error, sorted({*request.left_out, *error.hosts})
            if left_out == request.left_out or len(left_out) > liars_max:
                raise failure from None
            report(f"warning: {error}\ntrying again without {', '.join(left_out)}")
            request = replace(request, left_out=left_out)


def deployable_text(config: Config) -> str:
    """Return the text of the cell file. Raises `DeployError`."""
    if not isinstance(text := read_text(config.path), str):
        raise DeployError(f"{config.path}: {text.message}", "repeat the command")
    require_deployable(host_config(text, Path(config.hypervisor.image_dir)) or config, text)
    return text


def request_of(config: Config, options: Options, **fields: Any) -> Request:
    """Return the role's variables."""
    package, images = (str(path.resolve()) if path else "" for path in (options.package, options.images))
    return Request(str(config.path), package=package, images=images, timeout_s=options.timeout_s, **fields)
