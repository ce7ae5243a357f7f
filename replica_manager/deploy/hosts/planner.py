"""Plans a deployment from the wanted and the observed state. Pure.

Any prefix of a plan may have been executed; planning again gives the rest, and after the whole plan nothing. This holds
because a plan depends only on what is on the hosts. In particular, a member is restarted because of the package and the
cell file that its process started with, not because this run has replaced a file.

The members that the cell relies on are restarted one at a time, each in its *turn*. Their host gets a new package or
cell file only then. If one turn fails, the later hosts are therefore still able to restart as they were.

All hosts get their supplies before any member stops, so a slow copy adds no downtime, and a failed one causes none.
"""

from collections.abc import Iterator, Sequence
from pathlib import PurePath

import msgspec

from agreement.identifiers import MemberId
from replica_manager.admin.byzantine.verdict import ERROR_LENGTH_MAX
from replica_manager.admin.checks.machine import COST_WITHOUT_SWAP, SWAP_SETTING
from replica_manager.admin.checks.reflinks import reflink_notes
from replica_manager.config.changes import changed_keys, restart_keys
from replica_manager.config.key_files import member_name
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import title
from replica_manager.deploy.hosts.facts import Copy, Supplies, Survey
from replica_manager.deploy.hosts.processors import compare_processors
from replica_manager.deploy.hosts.safety import (
    check,
    is_live_move,
    listens_everywhere,
    needs_bootstrap,
    unreachable_error,
)
from replica_manager.deploy.hosts.settings import is_fencing
from replica_manager.deploy.too_old import release_numbers
from replica_manager.protocol.applying import STANDBY
from replica_manager.protocol.image_sets import images_in


class Work(msgspec.Struct):
    """What to do on one host. All hosts do this in parallel, in the order of the fields."""

    directories: list[str] = []
    images: list[Copy] = []
    files: list[Copy] = []
    package_file: bool = False
    """Copy the package, which a turn installs later."""
    package: bool = False
    packages: list[str] = []
    """Other Debian packages, which the driver needs."""
    swap_mib: int | None = None
    """The size to give the cell's swap file; 0 removes it."""
    check: bool = False
    """Find out whether the cell file suits the host, because a member stops before that file is written."""
    keys: list[Copy] = []
    stop: list[str] = []
    retire: list[str] = []
    """Members to stop for good, because they move to another host."""
    cell_file: bool = False
    boot_images: list[str] = []
    """With a bootstrap: images to make the newest of their names, so that all servers boot what the workstation has."""
    start: list[str] = []
    reload: list[str] = []
    """Members that apply the changed cell file without a restart, after all turns."""
    enable: list[str] = []
    timers: list[str] = []
    unmark: bool = False
    """Remove the bootstrap mark, once the cell serves."""


class Turn(msgspec.Struct, frozen=True):
    """The restart of one member, which begins only when redundancy is whole."""

    host: str
    member: str
    package: bool
    cell_file: bool
    reason: str


class Plan(msgspec.Struct):
    """All steps of a deployment."""

    hosts: dict[str, Work]
    turns: list[Turn] = []
    bootstrap: bool = False
    stop_first: bool = False
    """Deliver the supplies, stop all members, and plan again. Keys wait for that plan: they may be a new cell's."""
    is_preparation: bool = False
    """Whether the plan only prepares the new host of a member that still runs on its former one."""
    build: list[str] = []
    """Images to build on the workstation, after which the plan must be made again."""
    goal: str = ""
    """The state to wait for: `serving` for the whole cell, `joined` for the started members, or empty."""
    steps: list[str] = []
    """The plan in words; empty if it changes nothing."""
    notes: list[str] = []


def make_plan(survey: Survey, supplies: Supplies) -> Plan:
    """Return the steps that lead from the observed state to the wanted one.

    Raises:
        DeployError: the request is unsafe, or the workstation lacks something.
    """
    check(survey)
    plan = Plan({name: Work() for name in survey.reachable})
    if survey.request.action == "stop":
        for member in survey.members:
            if survey.of(member).is_active:
                plan.hosts[survey.host_of(member)].stop.append(member_name(member))
    elif survey.request.action == "start":
        _plan_start(survey, plan)
    elif survey.request.action == "retire":
        assert survey.subject is not None
        plan.hosts[survey.host_of(survey.subject)].retire = [survey.request.member]
    elif survey.request.action == "renew":
        _plan_renewal(survey, supplies, plan)
    elif is_live_move(survey):
        _plan_preparation(survey, supplies, plan)
    else:
        _plan_deployment(survey, supplies, plan)
    plan.steps = list(_describe(survey, supplies, plan))
    if survey.request.action == "replace" and not (plan.steps or plan.goal or plan.is_preparation):
        assert survey.subject is not None
        message = f"{title(survey.subject)} is alive on {survey.host_of(survey.subject)}"
        raise DeployError(message, "there is nothing to replace")
    return plan


def _plan_start(survey: Survey, plan: Plan) -> None:
    member = survey.subject
    assert member is not None
    name = survey.host_of(member)
    if not survey.hosts[name].version or not survey.hosts[name].cell_text:
        raise DeployError(f"{title(member)} is not installed on {name}", "run `spare deploy`")
    plan.hosts[name].start = [] if survey.of(member).is_running else [member_name(member)]
    plan.goal = "joined"


def _plan_preparation(survey: Survey, supplies: Supplies, plan: Plan) -> None:
    """Give the new host everything except the keys. No other host changes, so the move can still be given up."""
    member = survey.subject
    assert member is not None
    name = survey.host_of(member)
    _plan_supplies(survey, supplies, plan, member).check = plan.is_preparation = True
    plan.notes.append(f"{title(member)} is running; it stops when {name} is prepared, and starts there with a new key")


def _plan_renewal(survey: Survey, supplies: Supplies, plan: Plan) -> None:
    """Give a reinstalled host everything except its signing key. The turn copies that, and starts the server."""
    member = survey.subject
    assert member is not None
    if survey.of(member).has_state or survey.of(member).is_active:
        raise DeployError(f"{title(member)} was started during its turn", "check who else is deploying this cell")
    work = _plan_supplies(survey, supplies, plan, member)
    work.keys, work.cell_file = list(supplies.keys.get(survey.host_of(member), ())), True


def _plan_supplies(survey: Survey, supplies: Supplies, plan: Plan, member: MemberId) -> Work:
    """Plan the packages, directories, images and swap space of one member's host, and return its work."""
    name = survey.host_of(member)
    host, work = survey.hosts[name], plan.hosts[name]
    work.package = _needs_package(survey, supplies, name)
    work.packages, work.directories = host.missing_packages, host.missing_directories
    if member.is_server:
        _plan_server_files(survey, supplies, plan, member)
    _plan_swap(survey, plan)
    plan.notes += [*compare_processors(survey), *_reflink_notes(survey, [member])]
    return work


def _plan_deployment(survey: Survey, supplies: Supplies, plan: Plan) -> None:
    """Plan a bootstrap or an update: each host's work, the turns, the state to wait for, and the operator's notes."""
    plan.bootstrap = needs_bootstrap(survey)
    plan.stop_first = plan.bootstrap and any(survey.of(member).is_active for member in survey.members)
    for name, host in survey.reachable.items():
        work = plan.hosts[name]
        work.package, work.check = _needs_package(survey, supplies, name), plan.stop_first
        work.cell_file = host.cell_text != survey.text or not host.has_host_files
        work.packages, work.directories, work.timers = host.missing_packages, host.missing_directories, host.idle_timers
        work.keys, work.unmark = list(supplies.keys.get(name, ())), plan.bootstrap or host.bootstrap_mark is not None
    for server in survey.members:
        if server.is_server:
            _plan_server_files(survey, supplies, plan, server)
    _plan_swap(survey, plan)
    plan.notes += [*compare_processors(survey), *_reflink_notes(survey, survey.members)]
    waiting = [member for member in survey.members if _plan_member(survey, plan, member)]
    _plan_turns(survey, plan, waiting)
    missing = [name for name in survey.hosts if name not in plan.hosts]
    if missing and plan.turns and survey.model.liars_max:
        error = unreachable_error(survey, missing)
        raise DeployError(
            f"{error}\nno other server is restarted meanwhile, since that would be one more fault", error.hint
        )
    is_whole = [status.state for status in survey.serving.values()] == ["serving"] * len(survey.config.server)
    states = [survey.status_of(member).state for member in survey.members if member.is_server]
    is_whole |= states == [STANDBY] * len(survey.config.server)
    if plan.turns or not is_whole or any(work.start for work in plan.hosts.values()):
        # With `pbft` and `rebft`, a server that has missed the bootstrap gets its key only after the role, and the cell
        # is degraded until then.
        is_final = not survey.model.has_membership or plan.bootstrap
        plan.goal = "serving" if is_final and _is_complete(survey, plan) else "joined"
    is_installed = any(step.package for step in plan.hosts.values()) or any(step.package for step in plan.turns)
    if is_installed and supplies.package and not survey.request.package:
        plan.notes.append(f"the package is {supplies.package.path}")
    if not survey.request.pause_id and survey.is_confirmed(bool(survey.of(one).pause_id) for one in survey.members):
        plan.notes.append("clients are refused until `spare service upgrade` is finished, or canceled with --cancel")
    if supplies.is_description_newer:
        plan.notes.append("service.toml is newer than its image; run `spare image build .`, and deploy again")
    if survey.model.liars_max:
        reasons = {name: survey.hosts[name].error.strip().rpartition("\n")[2][:ERROR_LENGTH_MAX] for name in missing}
        plan.notes += [f"{name} was left out, and may be faulty: {reason}" for name, reason in reasons.items()]
    else:
        plan.notes += [f"{name} cannot be reached and was left out" for name in missing]


def _reflink_notes(survey: Survey, members: Sequence[MemberId]) -> list[str]:
    lacking = [member for member in members if survey.of(member).lacks_reflinks]
    return reflink_notes(survey.config, [f"the storage of {survey.host_of(member)}" for member in lacking])


def _plan_swap(survey: Survey, plan: Plan) -> None:
    """Give the servers' hosts the wanted swap file, or say why one gets none, and what no swap space costs."""
    config, lacking = survey.config, []
    unsuitable: dict[str, list[str]] = {}
    for name in [survey.host_of(survey.subject)] if survey.subject is not None else list(survey.reachable):
        host, has_server = survey.hosts[name], any(server.host == name for server in config.server)
        wanted_mib = config.resources.swap_mib if has_server else 0
        if wanted_mib and config.resources.swap_optional and host.swap_mib == 0:
            if host.own_swap_mib >= wanted_mib:
                continue
            if host.swap_obstacle:
                unsuitable.setdefault(host.swap_obstacle, []).append(name)
                wanted_mib = 0
        if host.swap_mib != wanted_mib:
            plan.hosts[name].swap_mib = wanted_mib
        if has_server and not wanted_mib and not host.has_other_swap:
            lacking.append(name)
    plan.notes += [f"no swap file is created on {', '.join(names)}: {why}" for why, names in unsuitable.items()]
    has_suspended = config.cell.mode in ("spare", "rebft", "reminbft") and config.cell.passive_mode == "suspended"
    if lacking and has_suspended and config.hypervisor.passive_memory == "release":
        remedy = "to change that, add swap space yourself" if unsuitable else SWAP_SETTING
        plan.notes.append(f"without swap space on {', '.join(lacking)}, {COST_WITHOUT_SWAP}; {remedy}")


def _is_complete(survey: Survey, plan: Plan) -> bool:
    """Return whether every member will run after the plan."""
    started = {name for work in plan.hosts.values() for name in work.start}
    is_up = all(survey.of(member).is_running or member_name(member) in started for member in survey.members)
    return is_up and len(survey.reachable) == len(survey.hosts)


def _needs_package(survey: Survey, supplies: Supplies, name: str) -> bool:
    """Return whether the host `name` must install the package. Raise `DeployError` if none suits it."""
    host, package, subject = survey.hosts[name], supplies.package, survey.subject
    if package is None:
        if not host.version:
            raise DeployError(f"{name} needs the package, and none was found", "run `make deb`, or pass --package FILE")
        return False
    if (host.version and host.build == package.build) or (subject is not None and survey.host_of(subject) != name):
        return False
    if package.architecture not in ("all", host.architecture):
        message = f"{package.path} is for {package.architecture}, but {name} is {host.architecture}"
        raise DeployError(message, "build the package on that architecture")
    if not package.can_share_hosts and (survey.config.cell.slot or host.claims.keys() - {survey.config.cell.name}):
        message = f"release {package.version} in {package.path} cannot share {name} with other cells"
        raise DeployError(message, "pass a newer package with --package")
    # `build` begins with the release of this cell; `version` is the newest one of all cells on the host.
    is_newer = (release_numbers(facts.build) > release_numbers(package.version) for facts in survey.reachable.values())
    if not survey.request.package and survey.is_confirmed(is_newer):
        message = f"{package.path} has release {package.version}, but the cell has a newer one"
        raise DeployError(message, "replace that file with the cell's present package; a downgrade needs --package")
    return True


def _plan_server_files(survey: Survey, supplies: Supplies, plan: Plan, server: MemberId) -> None:
    name = survey.host_of(server)
    host, work = survey.hosts[name], plan.hosts[name]
    files = [copy for copy in supplies.files if host.digests.get(copy.target) != copy.digest]
    work.files = files + [copy for copy in supplies.approvals if PurePath(copy.target).name not in host.approvals]
    section = next(entry for entry in survey.config.server if entry.id == server.number)
    _plan_image(survey, supplies, plan, server, section.image, supplies.chosen_images.get(server.number))
    if len(section.images) > 1:
        _plan_image(survey, supplies, plan, server, section.second_image, supplies.second_images.get(server.number))


def _plan_image(
    survey: Survey, supplies: Supplies, plan: Plan, server: MemberId, wanted: str, chosen: str | None
) -> None:
    """Plan to copy the images that the server uses or will boot, and to build `wanted` if that is necessary.

    `wanted` is the name in the cell file. `chosen` is the image that it selects in the workstation's catalog, if any.
    """
    name, used = survey.host_of(server), _images_in_use(survey, server)
    host, work = survey.hosts[name], plan.hosts[name]
    has_one = any(wanted in (image, image.rpartition("-")[0]) for image in host.images)
    will_boot = plan.bootstrap or survey.request.prepares_upgrade
    if wanted and not chosen and (will_boot or not (has_one or used)) and wanted not in plan.build:
        plan.build.append(wanted)
    for image in dict.fromkeys([*used, *([chosen] if chosen else [])]):
        if image in host.images or supplies.images.get(image) in work.images:
            continue
        if image not in supplies.images:
            hint = f"copy its directory from {survey.config.hypervisor.image_dir} of a server to this machine's catalog"
            raise DeployError(f"{name} needs the image {image}, which this machine lacks", hint)
        work.images.append(supplies.images[image])
    if plan.bootstrap and chosen:
        work.boot_images.append(supplies.images[chosen].target)
    elif chosen and used and chosen not in used and not will_boot:
        plan.notes.append(f"{title(server)} runs {used[0]}; `spare image roll` changes it to {chosen}")


def _images_in_use(survey: Survey, server: MemberId) -> Sequence[str]:
    """Return the images that fresh domains of `server` boot, according to the running cell."""
    if survey.request.discard_state:
        return []
    sources = [source for status in survey.serving.values() for source in (status, status.roll_out) if source]
    return images_in(*(source.images.get(str(server.number), "") for source in sources))


def _plan_member(survey: Survey, plan: Plan, member: MemberId) -> bool:
    """Start `member` at once if the cell does not rely on it. Return whether it has to wait for its turn instead."""
    found, work, name = survey.of(member), plan.hosts[survey.host_of(member)], member_name(member)
    is_stale = found.is_running and bool(_stale_reason(survey, work, member))
    if survey.subject not in (None, member) and not (is_fencing(survey.config) and found.is_running):
        if is_stale:
            plan.notes.append(f"{title(member)} has changes pending; `spare deploy` restarts it")
        return False
    if plan.bootstrap or not found.is_running or (is_stale and not survey.is_counted(member)):
        work.start.append(name)
        work.stop += [name] if found.is_active else []
        if listens_everywhere(survey, member):
            note = f"{survey.host_of(member)} resolves its name to {found.address}, so {title(member)} listens on all"
            plan.notes.append(f"{note} its IPv4 addresses; to use only one, write that one in the cell file")
        return False
    work.enable += [] if found.is_enabled else [name]
    work.reload += [name] if not is_stale and _changed_keys(survey, member) else []
    return is_stale


def _stale_reason(survey: Survey, work: Work, member: MemberId) -> str:
    """Return why a running member must restart; empty if it need not."""
    found = survey.of(member)
    if work.package or not found.is_current_build:
        return "new release"
    if found.cell_text not in survey.configs:
        return "unknown configuration"
    keys = restart_keys(survey.configs[found.cell_text], survey.config, member)
    return ", ".join(sorted(keys))


def _changed_keys(survey: Survey, member: MemberId) -> list[str]:
    return changed_keys(survey.configs[survey.of(member).cell_text], survey.config, member)


def _plan_turns(survey: Survey, plan: Plan, waiting: Sequence[MemberId]) -> None:
    """Restart witnesses first, and the leader last, so that leadership changes only once."""
    leaders = [member for member, status in survey.serving.items() if status.is_leader]
    reasons = {member: _stale_reason(survey, plan.hosts[survey.host_of(member)], member) for member in waiting}
    for member in sorted(waiting, key=lambda member: (member.is_server, member in leaders, member.number)):
        name = survey.host_of(member)
        work = plan.hosts[name]
        if work.start:  # the host gets its package and cell file at once, for the member that starts
            plan.turns.append(Turn(name, member_name(member), False, False, reasons[member]))
        else:
            plan.turns.append(Turn(name, member_name(member), work.package, work.cell_file, reasons[member]))
            work.package_file |= work.package
            work.package = work.cell_file = False


def _describe(survey: Survey, supplies: Supplies, plan: Plan) -> Iterator[str]:
    request, release = survey.request, f"install release {supplies.package.version}" if supplies.package else ""
    if request.cell_text and not plan.is_preparation:
        yield f"edit {request.cell_file}"
    if supplies.issues_keys and not plan.is_preparation:
        yield (
            "issue a new key, and revoke the former one everywhere"
            if request.member
            else "create keys and certificates"
        )
    yield from (f"build the image {name}, and copy it to the servers" for name in plan.build)
    if plan.bootstrap and any(survey.of(member).has_state for member in survey.members):
        yield f"set aside the state of {'the cell' if request.discard_state else 'an unfinished bootstrap'}"
    for name, work in plan.hosts.items():
        if parts := list(_describe_work(survey, plan, work, release)):
            yield f"{name}: {', '.join(parts)}"
    for turn in plan.turns:
        parts = [release] * turn.package + [f"write {survey.names.cell_file}"] * turn.cell_file
        parts.append(f"restart {turn.member.replace('-', ' ')} ({turn.reason})")
        yield f"{turn.host}, once redundancy is whole: {', '.join(parts)}"
    for member in survey.members:
        if member_name(member) in plan.hosts[name := survey.host_of(member)].reload:
            yield f"{name}: reload {title(member)} ({', '.join(_changed_keys(survey, member))})"


def _describe_work(survey: Survey, plan: Plan, work: Work, release: str) -> Iterator[str]:
    yield from ["create directories"] * bool(work.directories)
    yield from (f"copy {PurePath(copy.target).name}" for copy in (*work.images, *work.files))
    yield from ["copy the package"] * work.package_file
    yield from [release] * work.package
    yield from (f"install {name}" for name in work.packages)
    if work.swap_mib is not None:
        file = survey.names.swap_file
        yield f"provide {work.swap_mib} MiB of swap space in {file}" if work.swap_mib else f"remove {file}"
    yield from ["check the cell file"] * (work.check and plan.is_preparation)
    keys, stops = ["copy keys"] * bool(work.keys), [f"stop {name.replace('-', ' ')}" for name in work.stop]
    yield from stops + keys if plan.stop_first else keys + stops
    yield from (f"stop {name.replace('-', ' ')} for good, and keep its data" for name in work.retire)
    yield from [f"write {survey.names.cell_file}"] * work.cell_file
    yield from (f"{'bootstrap' if plan.bootstrap else 'start'} {name.replace('-', ' ')}" for name in work.start)
    yield from (f"enable {name.replace('-', ' ')}" for name in work.enable)
    yield from (f"enable {name}" for name in work.timers)
    yield from ["finish the bootstrap"] * (work.unmark and not plan.bootstrap)
