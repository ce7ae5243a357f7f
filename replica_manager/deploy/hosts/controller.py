"""The steps of the role that run on the control machine, through `spare deploy --role-step`."""

import dataclasses
import json
import os
from pathlib import Path
from typing import Any

import msgspec

from replica_manager.admin.fault_model import fault_model
from replica_manager.config.loader import load, read_text
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import has_unsigned_keys
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts import workstation
from replica_manager.deploy.hosts.cell_file import sections
from replica_manager.deploy.hosts.facts import HostFacts, Request, Supplies, Survey
from replica_manager.deploy.hosts.host_keys import HostKeys
from replica_manager.deploy.hosts.layout import host_config, layout_of, require_deployable
from replica_manager.deploy.hosts.planner import Plan, make_plan
from replica_manager.deploy.hosts.safety import (
    check,
    disks_before_bootstrap,
    leaving_out,
    needs_bootstrap,
    unreachable_error,
    without_faulty_hosts,
)
from replica_manager.deploy.too_old import require_recent_package, require_upgradable
from replica_manager.records.standby_pair import as_standby
from replica_manager.state.presence import checked_start, forget_promotion, record_presence, recorded_presence
from replica_manager.state.standby.roles import require_durable_pair, require_may_start
from replica_manager.state.starting import Start
from replica_manager.system.durable_files import rewrite_file

PROGRESS_VARIABLE = "SPARE_PROGRESS_FILE"
PREPARED = "prepared"
"""The answer in the progress file if the plan is only a preparation."""
_INSTALLING = ("deploy", "renew", "replace")


class _Question(msgspec.Struct):
    request: Request
    hosts: dict[str, msgspec.Raw]


def answer(step: str, question: bytes) -> Any:
    """Return the result of a step, as JSON values.

    Args:
        step: `layout` describes the hosts, `plan` plans and prepares the workstation, `record` notes that the cell
            is about to get a state, and `finish` fails if a host was left out.
        question: JSON with the role's variables, and what it found on each host of the play.

    Raises:
        ConfigError, DeployError, ImageError, KeysError, StartRefused: the deployment is refused.
    """
    try:
        asked = msgspec.json.decode(question, type=_Question)
    except msgspec.DecodeError as error:
        raise DeployError(f"a variable of the role is invalid: {error}", "see its defaults/main.yml") from error
    request, local = asked.request, load(Path(asked.request.cell_file))
    if step == "record":
        forget_promotion(local)
        record_presence(local, _report_line, has_state=True)
        return {}
    catalog = workstation.catalog_directory(request, local)
    survey = _survey(request, {name: _facts(raw) for name, raw in asked.hosts.items()}, catalog)
    hosts_may_lie = fault_model(local.cell).liars_max > 0
    if step == "layout":
        if request.action != "stop":
            # With `pbft` and `rebft`, a standby's creation runs the role again after the bootstrap, without the file.
            pair = as_standby(local) if hosts_may_lie and request.action == "deploy" else None
            is_replaced = request.discard_state or bool(request.state_file)
            if pair and pair.phase == "creating" and not is_replaced:
                require_may_start(local, fresh=True, digest=pair.state_digest)
            else:
                require_may_start(local, fresh=is_replaced, digest=request.state_digest)
            require_durable_pair(local)
        workstation.find_package(request)
        hosts = {name: layout_of(survey.config, request, name) for name in survey.hosts}
        timeout_s = request.timeout_s or 2 * survey.config.timeouts.boot_ms // 1000
        return {"hosts": hosts, "text": survey.text, "timeout_s": timeout_s, "hosts_may_lie": hosts_may_lie}
    if step == "finish":
        if missing := [name for name in survey.hosts if name not in survey.reachable]:
            raise unreachable_error(survey, missing)
        return {}
    survey = leaving_out(survey, request.left_out, "a step of the deployment has failed there")
    if hosts_may_lie:
        survey = without_faulty_hosts(survey, lambda candidate: _first_plan(candidate, local, catalog))
    return _plan(survey, local, catalog)


def _facts(raw: msgspec.Raw) -> HostFacts:
    try:
        return msgspec.json.decode(raw, type=HostFacts)
    except msgspec.DecodeError as error:
        return HostFacts(error=f"its answer is invalid: {error}")


def _survey(request: Request, hosts: dict[str, HostFacts], catalog: Path) -> Survey:
    """Combine the request and the hosts' facts, and parse every cell file among them. Refuse what does not fit."""
    text = request.cell_text or str(read_text(Path(request.cell_file)))
    texts = {text}
    for host in hosts.values():
        texts |= {host.cell_text, host.first_cell_text, *(member.cell_text for member in host.members.values())}
    configs = {known: config for known in filter(None, texts) if (config := host_config(known, catalog)) is not None}
    require_deployable(configs[text], text)
    wanted = list(dict.fromkeys(section.host for section in sections(configs[text]).values()))
    if request.action == "renew":
        hosts = dict.fromkeys(wanted, HostFacts(error="it is not the host to renew")) | hosts
    if set(wanted) != set(hosts):
        message = f"the play has the hosts {', '.join(hosts)}, but the cell file has {', '.join(wanted)}"
        raise DeployError(message, "apply the role to all hosts of the cell, and set spare_host where names differ")
    if bool(request.state_file) != bool(request.state_digest):
        raise DeployError("spare_state_file and spare_state_digest must be set together", "see `spare state show`")
    return Survey(request, text, configs[text], {name: hosts[name] for name in wanted}, configs)


def _first_plan(survey: Survey, local: Config, catalog: Path) -> tuple[HostKeys, Supplies, Plan]:
    """Plan without changing anything."""
    check(survey)
    _check_releases(survey, local)
    _check_role(survey, local)
    keys = HostKeys(survey, local)
    keys.require_same_authority()
    keys.require_no_former_host()
    supplies = _supplies(survey, keys, catalog) if survey.request.action in _INSTALLING else Supplies()
    if supplies.package:
        require_recent_package(supplies.package.path, supplies.package.version)
    return keys, supplies, make_plan(survey, supplies)


def _plan(survey: Survey, local: Config, catalog: Path) -> Any:
    """Plan the deployment, prepare the workstation for it, and return the plan as the role reads it."""
    keys, supplies, plan = _first_plan(survey, local, catalog)
    _check_presence(survey, local)
    steps, package = plan.steps, supplies.package.path if supplies.package else ""
    _report(steps=steps, notes=plan.notes, goal=plan.goal)
    if plan.is_preparation:
        _report(answer=PREPARED)
    if survey.request.action in _INSTALLING and not survey.request.dry_run:
        plan = _prepare_workstation(survey, keys, catalog, plan)
    retired_key = keys.key_to_retire() if survey.request.action == "retire" else ""
    return {**msgspec.to_builtins(plan), "steps": plan.steps or steps, "package": package, "retired_key": retired_key}


def _check_releases(survey: Survey, local: Config) -> None:
    """Refuse to install this release beside members that are too old for it."""
    request = survey.request
    if request.action not in _INSTALLING or request.discard_state:
        return
    # A host that lies about its release must not be able to prevent a renewal or its own replacement.
    if survey.model.liars_max and request.action != "deploy":
        return
    statuses = {member: status for member in survey.members if (status := survey.status_of(member)).document}
    require_upgradable(statuses, lambda: local.cell.is_byzantine and has_unsigned_keys(key_directory(local)))


def _check_role(survey: Survey, local: Config) -> None:
    """Refuse to start a standby whose servers have the files of a cell that serves."""
    servers = [survey.of(member) for member in survey.members if member.is_server and survey.of(member).has_state]
    is_restart = survey.request.action in ("deploy", "start") and not needs_bootstrap(survey)
    if servers and is_restart and not (survey.model.liars_max or survey.request.state_file):
        require_may_start(local, fresh=False, notes=[server.standby_notes for server in servers])


def _check_presence(survey: Survey, local: Config) -> None:
    """Refuse to bootstrap a cell that has lost its state, and bring the workstation's record up to date."""
    request = survey.request
    if needs_bootstrap(survey):
        fresh, imports = request.discard_state, bool(request.state_file)
        start = checked_start(local, disks_before_bootstrap(survey), fresh=fresh, imports=imports, report=_report_line)
        if start is Start.EMPTY and not (fresh or request.dry_run) and recorded_presence(local) is None:
            # If this deployment fails, the keys that it creates must not pass for those of an earlier release.
            record_presence(local, _report_line, has_state=False)
    elif not request.dry_run and any(survey.of(member).has_state for member in survey.members):
        record_presence(local, _report_line, has_state=True)


def _supplies(survey: Survey, keys: HostKeys, catalog: Path) -> Supplies:
    copies = {name: keys.copies(name) for name in {sections(survey.config)[member].host for member in survey.members}}
    return dataclasses.replace(workstation.gather(survey, catalog), keys=copies, issues_keys=keys.must_issue)


def _prepare_workstation(survey: Survey, keys: HostKeys, catalog: Path, first: Plan) -> Plan:
    """Create what the plan needs on this machine, and return the plan that uses it."""
    workstation.build_images(survey, catalog, first.build, _report_line)
    # The former key is revoked before the cell file changes, so an interruption cannot leave it valid.
    # While members run that are to stop, the operator needs their keys, in case a copy fails.
    if not (first.stop_first or first.is_preparation):
        keys.issue()
    if survey.request.cell_text and not first.is_preparation:
        rewrite_file(Path(survey.request.cell_file).resolve(), survey.text.encode())
    plan = make_plan(survey, _supplies(survey, keys, catalog))
    if plan.build:
        raise DeployError(f"the image {plan.build[0]} is not approved", "run `spare image approve`")
    for source in {copy.source for work in plan.hosts.values() for copy in work.images}:
        workstation.verify_image(survey.config, Path(source))
    return plan


def _report_line(line: str) -> None:
    _report(line=line)


def _report(**fields: Any) -> None:
    if path := os.environ.get(PROGRESS_VARIABLE):
        with open(path, "a", encoding="utf-8") as file:
            file.write(json.dumps(fields) + "\n")
