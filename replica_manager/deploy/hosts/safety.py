"""Decides whether a deployment may bootstrap, and refuses one that could harm the cell. Pure.

A bootstrap gives every member its first identity and an empty state. Next to a member of an existing cell, it would
reuse an identity that has already voted, or replace the service's data. It is therefore allowed only if every host was
inspected, and one of these holds:

1. No member has any state. `state.starting` then decides whether the cell is new, or has lost its state.
2. The operator asks to discard the state.
3. An earlier bootstrap did not finish, and no client was ever answered. The evidence is a mark that the role writes on
   every server before it starts any, and the mark that a server writes before its first reply. Both are in
   `state_dir`, so a disk that has lost the second mark has lost the first one too.

In the last two cases, the role stops all members, has this decision made again, and then sets their state aside.

With `pbft` and `rebft`, up to `f` hosts may report anything. Rule 1 needs every host to deny having state, so a liar
can prevent a bootstrap but not cause one. Rule 3 is not used, because it rests on marks that a host can forge.
"""

import dataclasses
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import combinations

from agreement.identifiers import MemberId
from replica_manager.config.member_addresses import is_host_name, private_addresses
from replica_manager.deploy.errors import DeployError, no_longer_paused
from replica_manager.deploy.hosts.cell_file import is_loopback, sections, title
from replica_manager.deploy.hosts.facts import HostFacts, Survey
from replica_manager.deploy.hosts.names import HostNames
from replica_manager.deploy.hosts.settings import ALL_AT_ONCE, fixed_changes, value_of
from replica_manager.deploy.hosts.sharing import claims_of, free_slot_hint, require_no_conflict
from replica_manager.state.starting import Disks

_SSH_HINTS = {
    "HOST IDENTIFICATION HAS CHANGED": "if the host was reinstalled, remove its old key with `ssh-keygen -R`",
    "Host key verification failed": "log in once with ssh, and verify the host's key",
    "Could not resolve hostname": "correct the host's name, or make it resolve on this machine",
    "Permission denied": "load your key into ssh-agent, or name the account with --ssh-user",
    "password is required": "pass --ask-sudo-password, or log in as root",
    "Missing sudo password": "pass --ask-sudo-password, or log in as root",
    "sudo": "log in as root, or as a user who may use sudo",
    "python3": "install it there with `apt-get install python3`",
}
_DISCARD = "`spare deploy --fresh` sets the state aside and starts an empty cell"


def ssh_hint(error: str, is_replaceable: bool) -> str:
    """Return the next step for a host that cannot be reached or inspected."""
    other = "check the host's address, and that it is up"
    other += "; if it is lost, use `spare server replace` or `spare witness replace`" if is_replaceable else ""
    return next((hint for words, hint in _SSH_HINTS.items() if words in error), other)


def unreachable_error(survey: Survey, names: list[str]) -> DeployError:
    """Return the error for hosts that could not be inspected."""
    errors = {name: survey.hosts[name].error.strip() for name in names}
    causes = "\n".join(f"{name} cannot be used: {error.splitlines()[-1]}" for name, error in errors.items())
    is_replaceable = survey.subject is None or survey.request.action == "start"
    is_replaceable = is_replaceable and any(host.cell_text for host in survey.hosts.values())
    return DeployError(causes, "\n".join(dict.fromkeys(ssh_hint(error, is_replaceable) for error in errors.values())))


def former_host_error(survey: Survey, member: MemberId) -> DeployError:
    """Return the error for a host that still has the state of a member that has moved away from it."""
    message = f"{survey.host_of(member)} still has a former state of {title(member)}, which has moved to another host"
    state = f"{survey.config.cell.state_dir}/{member}"
    return DeployError(message, f"use the current cell file; to reuse the host, stop its unit and move {state} away")


def needs_bootstrap(survey: Survey) -> bool:
    """Return whether the cell is to be bootstrapped, by the rules above."""
    if survey.request.action != "deploy" or len(survey.reachable) < len(survey.hosts):
        return False
    if survey.request.discard_state or _is_bootstrap_unfinished(survey):
        return True
    return not any(found.has_state or found.is_running or found.status for found in map(survey.of, survey.members))


def disks_before_bootstrap(survey: Survey) -> Disks:
    """Return what the hosts hold, if rule 1 or 3 applies."""
    if any(host.bootstrap_mark for host in survey.hosts.values()):
        return Disks.UNFINISHED_RESTORE
    if _is_marked_as_new(survey):
        return Disks.UNFINISHED_BOOTSTRAP
    has_served = any(host.has_served for host in survey.hosts.values())
    return Disks.REMAINS if has_served and not survey.request.state_file else Disks.NOTHING


def _is_bootstrap_unfinished(survey: Survey) -> bool:
    return _is_marked_as_new(survey) and not survey.serving and not survey.model.liars_max


def _is_marked_as_new(survey: Survey) -> bool:
    """Return whether every server's host has the bootstrap mark, and none has answered a client (rule 3)."""
    hosts = [survey.hosts[server.host] for server in survey.config.server]
    return all(host.bootstrap_mark is not None and not host.has_served for host in hosts)


def check(survey: Survey) -> None:
    """Refuse a request that is unsafe or cannot succeed.

    Raises:
        DeployError: with the host, the cause and the next step.
    """
    action = survey.request.action
    _check_reach(survey)
    for name in survey.reachable:
        _check_owner(survey, name)
    if action == "stop":
        return
    for member in survey.members:
        _check_member(survey, member)
        _check_pause(survey, member)
    if needs_bootstrap(survey):
        _check_bootstrap(survey)
        return
    _check_existing(survey)
    if action == "retire":
        assert survey.subject is not None
        _check_others(survey, survey.subject)
        _check_departure(survey, survey.subject)
    elif action != "start":
        _check_settings(survey)
    if action == "replace":
        assert survey.subject is not None
        _check_replacement(survey, survey.subject)


def _check_reach(survey: Survey) -> None:
    """Refuse if the request names an unknown member, or needs a host that could not be inspected."""
    action, subject = survey.request.action, survey.subject
    if action in ("renew", "replace", "retire", "start") and subject is None:
        raise DeployError(f"the cell has no member {survey.request.member!r}", "write server-N or witness-N")
    needed = list(survey.hosts) if action == "deploy" else [survey.host_of(subject)] if subject else []
    if (missing := [name for name in needed if survey.hosts[name].error]) and not survey.tolerates_missing_hosts:
        raise unreachable_error(survey, missing)


def _check_owner(survey: Survey, name: str) -> None:
    """Refuse a host on which this cell cannot be installed, or would clash with another cell."""
    host, own = survey.hosts[name], survey.config.cell.name
    if not host.architecture:
        raise DeployError(f"{name} does not run Debian with systemd", "use Debian 12 or 13")
    installed, file = survey.configs.get(host.cell_text), survey.names.cell_file
    if installed is not None and installed.cell.name != own:
        raise DeployError(f"slot 0 on {name} belongs to the cell {installed.cell.name}", free_slot_hint(host.claims))
    require_no_conflict(own, claims_of(survey.config, name), name, host.claims)
    if host.cell_text and installed is None:
        raise DeployError(f"{file} on {name} cannot be read by this release", "correct it there, or upgrade spare")
    # Without claims, nothing is known of that cell's ports, and a new package would become its release too.
    if host.first_cell_text and all(claims.slot for claims in host.claims.values()):
        first = survey.configs.get(host.first_cell_text)
        if first is not None and first.cell.name == own:
            _refuse_change(name, "cell.slot", 0, survey.config.cell.slot)
        message = f"the cell in {HostNames(own).cell_file} on {name} was installed by hand or by an older release"
        raise DeployError(message, "run `spare deploy` for that cell first; if it is not in use, remove that file")


def listens_everywhere(survey: Survey, member: MemberId) -> bool:
    """Return whether `member` must listen on all addresses of its host. See `server.own_name`.

    That is so if other hosts connect to it by a name that its own host resolves to a loopback address.
    """
    private, found = private_addresses(survey.config), survey.of(member).address
    is_dialed = any(address.host != private[member].host for address in private.values())
    return bool(found) and is_loopback(found) and is_host_name(private[member].host) and is_dialed


def _check_member(survey: Survey, member: MemberId) -> None:
    found, name = survey.of(member), survey.host_of(member)
    if found.foreign_unit:
        hint = "to adopt the cell, remove that file on each host without stopping the member, and deploy again"
        raise DeployError(f"{title(member)} on {name} was installed by hand, with {found.foreign_unit}", hint)
    if found.status and not found.is_running:
        raise DeployError(f"{title(member)} on {name} was not started by systemd", "stop that process first")
    address, hint = sections(survey.config)[member].private_address, "use an IP address of that host"
    if found.address_error:
        raise DeployError(f"{name} cannot listen on {address}: {found.address_error}", hint)
    if (
        found.address
        and is_loopback(found.address)
        and len(survey.hosts) > 1
        and not listens_everywhere(survey, member)
    ):
        message = f"on {name}, {address} resolves to {found.address}, which other hosts cannot reach"
        raise DeployError(message, f"correct /etc/hosts there, or {hint}")


def _check_pause(survey: Survey, member: MemberId) -> None:
    """An upgrade may replace the state only if no client was answered since its export; see `service_upgrade`."""
    if member.is_server and survey.request.pause_id not in ("", survey.of(member).pause_id):
        raise no_longer_paused(title(member))


def _check_bootstrap(survey: Survey) -> None:
    """Refuse a bootstrap if a member has run before, and its state may only be unmounted or in another directory.

    Even a state that is to be discarded must be mounted. Otherwise the next mount would bring it back.
    """
    for member in survey.members:
        for point in survey.of(member).absent_mounts:
            message = f"{title(member)} needs {point} on {survey.host_of(member)}, which is not mounted"
            raise DeployError(message, "mount it; if it is gone for good, delete its line in /etc/fstab there")
    if survey.request.discard_state:
        return
    for member in survey.members:
        name = survey.host_of(member)
        host = survey.hosts[name]
        if survey.of(member).is_enabled and not host.keys:
            message = f"{title(member)} has run on {name}, but {survey.config.cell.state_dir} is empty"
            raise DeployError(message, f"mount its disk; otherwise {_DISCARD}")
        # An empty `state_dir` proves nothing if the installed file names another one.
        installed = survey.configs.get(host.cell_text)
        if installed and installed.cell.state_dir != survey.config.cell.state_dir and survey.of(member).is_enabled:
            _refuse_change(name, "cell.state_dir", installed.cell.state_dir, survey.config.cell.state_dir)


def _check_existing(survey: Survey) -> None:
    """Refuse a restore over an existing state, and a deployment in which only a witness has any state."""
    request, servers = survey.request, [member for member in survey.members if member.is_server]
    is_resumed = survey.is_confirmed(host.bootstrap_mark == request.state_digest for host in survey.hosts.values())
    if request.state_file and not is_resumed:
        holders = ", ".join(survey.host_of(member) for member in survey.members if survey.of(member).has_state)
        message = f"cell {survey.config.cell.name} already has state on {holders}"
        raise DeployError(message, "restore onto other hosts, or pass --fresh to set that state aside")
    if request.action == "deploy" and not any(survey.of(one).has_state or survey.of(one).is_running for one in servers):
        hint = f"check the servers' hosts and disks, or restore a backup; {_DISCARD}"
        raise DeployError("a witness has the state of a cell, but no server has any", hint)


def _check_settings(survey: Survey) -> None:
    for name, host in survey.reachable.items():
        running = [found.cell_text for found in host.members.values() if found.is_running]
        for former in (survey.configs[text] for text in (host.cell_text, *running) if text in survey.configs):
            for key, before, after in fixed_changes(former, survey.config):
                _refuse_change(name, key, before, after)
            is_up = any(survey.of(member).is_active for member in survey.members if member.is_server)
            if is_up and value_of(former, ALL_AT_ONCE) != value_of(survey.config, ALL_AT_ONCE):
                raise DeployError(f"{ALL_AT_ONCE} cannot change while the cell runs", "run `spare deploy --stop` first")
            for member, section in sections(former).items():
                if member in sections(survey.config):
                    _check_move(survey, member, section.host)


def _refuse_change(name: str, key: str, before: object, after: object) -> None:
    hint = "undo the change; or take a backup, and restore it into a new cell"
    raise DeployError(f"{key} cannot change: it is {before!r} on {name}, and {after!r} in the cell file", hint)


def _check_move(survey: Survey, member: MemberId, former: str) -> None:
    """Refuse a change of the member's host without `replace`, because the member might then run twice.

    A host that has the member's state was only renamed, and is accepted.
    """
    name = survey.host_of(member)
    if name != former and member != survey.subject and member in survey.members and not survey.of(member).has_state:
        hint = f"run `spare {title(member).replace(' ', ' replace ')} --host {name}`"
        raise DeployError(f"the cell file moves {title(member)} from {former} to {name}", hint)


def _check_quorum_without(survey: Survey, member: MemberId) -> None:
    verdict = survey.verdict
    if not verdict.can_order(set(verdict.sound) - {member.number}):
        message = (
            f"without {title(member)}, the servers that hold the state are no quorum, and could not admit its new key"
        )
        raise DeployError(message, "repair the other servers first; see `spare status`")


def is_live_move(survey: Survey) -> bool:
    """Return whether the member to be replaced still runs on its former host, and is to be retired there first."""
    member, request = survey.subject, survey.request
    if member is None or not (request.may_be_alive and request.cell_text and survey.is_moved(member)):
        return False
    is_alive = survey.is_following(member) if survey.model.liars_max else _is_alive(survey, member)
    return is_alive and not survey.of(member).is_running  # otherwise the new host is the former one, by another name


def _is_alive(survey: Survey, member: MemberId) -> bool:
    return survey.is_linked(member) or survey.is_counted(member)


def _check_departure(survey: Survey, member: MemberId) -> None:
    """Refuse to stop `member` if `f` others are missing already. With a membership, `_check_others` decides that."""
    if survey.model.has_membership:
        return
    staying = {server: status for server, status in survey.serving.items() if server != member}

    def is_present(other: MemberId) -> bool:
        is_linked = all(status.is_linked(other) for server, status in staying.items() if server != other)
        return is_linked and (other in staying or not other.is_server)

    missing = [title(other) for other in sections(survey.config) if other != member and not is_present(other)]
    if len(missing) >= survey.config.cell.f:
        message = f"stopping {title(member)} would stop the cell, which already lacks {', '.join(missing)}"
        raise DeployError(message, "repair or replace that first; see `spare status`")


def _check_others(survey: Survey, member: MemberId) -> None:
    """Refuse to replace or retire `member` unless the other servers can serve without it."""
    if not survey.serving and any(survey.of(other).standby_notes for other in survey.members):
        message = f"cell {survey.config.cell.name} is a standby, which cannot replace a member in the default mode"
        raise DeployError(message, "detach it, change the host in its cell file, and create it again")
    if not set(survey.serving) - {member}:
        message = f"no other server is serving, so {title(member)} may hold the only copy of acknowledged writes"
        raise DeployError(message, "bring its host back if you can; otherwise see docs/operate/runbook.md")
    if survey.model.has_membership:
        _check_quorum_without(survey, member)


def _check_replacement(survey: Survey, member: MemberId) -> None:
    _check_others(survey, member)
    found, is_first_attempt = survey.of(member), bool(survey.request.cell_text)
    is_resumed = found.is_running and not is_first_attempt
    # A server that may lie could stay alive on purpose. Its key is replaced, so it cannot run twice.
    if is_live_move(survey):
        _check_departure(survey, member)
    elif not survey.model.liars_max and _is_alive(survey, member) and not is_resumed:
        stop = f"run `spare server leave {member.number}`" if member.is_server else "stop its unit"
        hint = f"to move it, keep its present host in the cell file, and pass another one; or {stop} first"
        raise DeployError(f"{title(member)} is still alive", hint)
    # That log may be from before a restore, and nothing in the protocol tells the logs of two cells apart.
    if is_first_attempt and found.has_state and survey.is_moved(member):
        raise former_host_error(survey, member)


# -- up to `f` hosts that may lie must not block a deployment ------------------------------------------------
# A faulty host can report whatever makes the planner refuse. If the other hosts confirm that the cell serves, and the
# plan succeeds without that host, it is left out and stays untouched.


def without_faulty_hosts(survey: Survey, try_plan: Callable[[Survey], object]) -> Survey:
    """Return the survey with the fewest hosts left out for which `try_plan` raises no `DeployError`.

    Raises:
        DeployError: the refusal with all hosts, if leaving out `f` of them does not help.
    """
    try:
        try_plan(survey)
    except DeployError as error:
        suspects = [survey.host_of(member) for member in survey.members if survey.may_be_left_out(member)]
        for count in range(1, survey.config.cell.f + 1):
            for names in combinations(suspects, count):
                with suppress(DeployError):
                    try_plan(reduced := leaving_out(survey, names, str(error)))
                    if reduced.tolerates_missing_hosts:
                        return reduced
        raise
    return survey


def leaving_out(survey: Survey, names: Collection[str], reason: str) -> Survey:
    """Return the survey as if these hosts could not be inspected."""
    hosts = {name: HostFacts(error=reason) if name in names else host for name, host in survey.hosts.items()}
    return dataclasses.replace(survey, hosts=hosts)
