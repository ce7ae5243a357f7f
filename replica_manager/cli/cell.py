"""`spare cell up|down|check|supervise`."""

import re
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from replica_manager.cli.apply import apply
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option, plan_options, require_servers
from replica_manager.cli.output import check_summary, console, print_json, progress, table
from replica_manager.cli.questions import confirm_plan
from replica_manager.cli.reconfigure import reconfigure
from replica_manager.cli.streams import stop_heartbeat

if TYPE_CHECKING:
    from images.manifest import Manifest
    from replica_manager.admin.checks.diversity import Diversity, Software
    from replica_manager.config.findings import Finding
    from replica_manager.config.schema import Config, ServerSection
    from replica_manager.lab.restart_plan import Restart
    from replica_manager.records.state_files.fitting import ImportedState

NAMES_SHOWN_MAX = 40
"""Maximum number of shared packages to list. `-o json` lists all."""


@click.group()
def cell() -> None:
    """Start, stop and check a cell."""


@cell.command()
@config_option
@output_option
@click.pass_obj
def check(settings: Settings, output: str) -> int:
    """Check the configuration file.

    Reports all errors and warnings with line numbers. Warnings do not affect the exit code. A valid configuration also
    gets a diversity score, which is higher the less its replicas have in common.
    """
    from replica_manager.admin.fault_model import fault_model

    findings = _findings(settings.path)
    errors = sum(finding.severity == "error" for finding in findings)
    config = None if errors else settings.load()
    if config is not None and config.front.is_enabled:
        from replica_manager.hosts.front.check import front_findings

        findings = sorted([*findings, *front_findings(settings.path)], key=lambda finding: finding.line)
        errors = sum(finding.severity == "error" for finding in findings)
        config = None if errors else config
    diversity = None if config is None else diversity_of(config)
    tolerance = None
    if config is not None and fault_model(config.cell).has_membership:
        from replica_manager.config.byzantine_rules import tolerance_of

        tolerance = tolerance_of(config)
    if output == "json":
        fields = ("severity", "line", "path", "message", "suggestion")
        rows = [{field: getattr(finding, field) for field in fields} for finding in findings]
        scored = None if diversity is None else diversity_document(diversity)
        document = {"file": str(settings.path), "ok": errors == 0, "findings": rows, "diversity": scored}
        print_json(document if tolerance is None else document | {"tolerance": tolerance._asdict()})
    else:
        for finding in findings:
            click.echo(finding.render(str(settings.path)))
        click.echo(f"{settings.path}: {check_summary(errors, len(findings) - errors)}", err=True)
        if tolerance is not None:
            click.echo(tolerance.text)
        if diversity is not None:
            print_diversity(diversity)
    return ExitCode.USAGE if errors else ExitCode.OK


@cell.command()
@config_option
@click.option("--fresh", is_flag=True, help="Delete the cell's existing state first.")
@click.option(
    "--without",
    type=int,
    multiple=True,
    metavar="SERVER",
    help=(
        "Restart without this lost server, even if no majority remains. The server must not be running anywhere. "
        "May be repeated."
    ),
)
@click.option("--accept-loss", is_flag=True, help="Restart even if the logs may lack acknowledged writes.")
@click.option(
    "--import",
    "import_file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Start a new cell from a file written by `spare state export`.",
)
@click.option("--digest", metavar="HEX", default="", help="With --import: the expected digest of the state.")
@plan_options
@click.pass_obj
def up(
    settings: Settings,
    fresh: bool,
    without: tuple[int, ...],
    accept_loss: bool,
    import_file: Path | None,
    digest: str,
    yes: bool,
    dry_run: bool,
) -> int:
    """Start a one-machine cell and wait until it serves.

    A cell that has served before restarts from its disks and keeps every acknowledged request. The exit code is 3 if
    the cell serves but is still restoring its redundancy.

    If the service has rules for mail, outside calls or workers, the command also starts its gateway. In a running cell,
    it restarts the gateway if the description, a secret or the HTTPS certificate has changed.

    With --import, every domain of a new cell loads the state in FILE and is verified against it before the start
    completes.
    """
    config = checked_config(settings.path)
    _require_one_machine(config)
    _require_restart_options(config, without, fresh=fresh, accept_loss=accept_loss)
    from replica_manager.lab.directories import require_own
    from replica_manager.lab.restart_plan import Restart

    restart = Restart(without, accept_loss)
    require_own(config)  # before locking: another cell's lock may be held by a command that waits at a prompt
    with _cell_lock(config, dry_run=dry_run):
        return _up(config, restart, import_file, digest, fresh=fresh, yes=yes, dry_run=dry_run)


def _up(
    config: "Config",
    restart: "Restart",
    import_file: Path | None,
    digest: str,
    *,
    fresh: bool,
    yes: bool,
    dry_run: bool,
) -> int:
    """Start the cell unless it is running. The caller holds the lock, so only the supervisor can interfere."""
    from replica_manager.lab.directories import require_own, require_unmoved

    require_own(config)  # again under the lock, so that another cell's processes are not mistaken for ours
    require_unmoved(config)
    imported = _checked_import(config, import_file, digest, fresh=fresh)
    from replica_manager.lab.down import plan_fresh
    from replica_manager.lab.up import is_running

    if fresh:
        if is_running(config):
            raise _running_error(config)
    elif (code := _maintain_running(config, restart, dry_run=dry_run)) is not None:
        return code
    old_state = plan_fresh(config) if fresh else ()
    if dry_run:
        loading = [] if imported is None else [f"load the state in {imported.path} into every domain"]
        for line in (*_deletion_lines(old_state), *_risk_lines(config, restart), *_up_lines(config), *loading):
            click.echo(f"would {line}")
        return ExitCode.OK
    if risks := _risk_lines(config, restart):
        confirm_plan(risks, yes=yes, dry_run=False)
    if old_state:
        _delete_old_state(config, old_state, yes=yes)
    return _start(config, restart, imported)


def _maintain_running(config: "Config", restart: "Restart", *, dry_run: bool) -> int | None:
    """Restart what a running cell lacks, and return the exit code. Return None if the cell must be started."""
    from replica_manager.config.paths import CellPaths
    from replica_manager.lab.supervisor.process import ensure_supervisor, restart_what_ended
    from replica_manager.lab.up import has_running_member, is_running

    is_supervised = config.cell.restart == "always" and not dry_run
    if has_running_member(config):
        _require_no_recovery(config, restart)
    if is_supervised and restart_what_ended(config, progress()):
        return ExitCode.DEGRADED
    if not is_running(config):
        return None
    click.echo(f"cell {config.cell.name} is already running; `spare cell apply` applies an edited file", err=True)
    if is_supervised:
        ensure_supervisor(CellPaths.of(config), progress())
    _renew_gateway(config, dry_run=dry_run)
    return ExitCode.OK


def _deletion_lines(old_state: Sequence[Path]) -> list[str]:
    return [f"delete {path} with everything in it" for path in old_state]


def _delete_old_state(config: "Config", old_state: Sequence[Path], *, yes: bool) -> None:
    from replica_manager.lab.down import discard
    from replica_manager.lab.network.cell_network import network_of
    from replica_manager.lab.up import clear_leftovers, is_running

    confirm_plan(_deletion_lines(old_state), yes=yes, dry_run=False)
    if is_running(config):  # the supervisor may have restarted members during the prompt
        raise _running_error(config)
    # Clean up first: a killed cell may still have processes and mounts in these directories.
    clear_leftovers(config, network_of(config), progress())
    discard(old_state)


def _start(config: "Config", restart: "Restart", imported: "ImportedState | None") -> int:
    from replica_manager.lab.network.cell_network import network_of
    from replica_manager.lab.readiness import require_warm
    from replica_manager.lab.up import bring_up

    report = progress()
    state = bring_up(config, network_of(config), report, restart=restart, imported=imported)
    require_warm(config)
    how = "serves" if state == "serving" else "serves, but is degraded (see spare status)"
    report(f"cell {config.cell.name} {how}; clients connect to {', '.join(_client_addresses(config))}")
    return ExitCode.OK if state == "serving" else ExitCode.DEGRADED


@cell.command()
@config_option
@click.option("--purge", is_flag=True, help="Also delete the persistent state: logs, domain disks and keys.")
@click.option(
    "--runtime-dir",
    type=click.Path(path_type=Path, file_okay=False),
    help="Stop the cell that was started with this runtime_dir; no configuration file is needed.",
)
@plan_options
@click.pass_obj
def down(settings: Settings, purge: bool, runtime_dir: Path | None, yes: bool, dry_run: bool) -> int:
    """Stop a one-machine cell.

    Removes its domains, networks and runtime files, even after its processes were killed. The persistent state is kept
    unless you pass --purge.
    """
    config = _started_config(settings, runtime_dir, purge=purge)
    from replica_manager.lab.down import plan_down, take_down
    from replica_manager.lab.network.cell_network import network_of

    with _cell_lock(config, dry_run=dry_run, is_required=purge):
        plan = plan_down(config, purge=purge)
        is_question = bool(plan.members or plan.removed or dry_run)
        if is_question and not confirm_plan(plan.lines, yes=yes, dry_run=dry_run, needs_answer=purge):
            return ExitCode.OK
        report = progress()
        take_down(config, network_of(config), plan, report)
        report(f"cell {config.cell.name} is down")
    return ExitCode.OK


@cell.command()
@click.option(
    "--runtime-dir",
    type=click.Path(path_type=Path, file_okay=False),
    required=True,
    help="The runtime_dir of the cell.",
)
def supervise(runtime_dir: Path) -> int:
    """Restart members of a one-machine cell that exit.

    `spare cell up` starts this command in the background. The restart delay grows from 1 s to 30 s if a member keeps
    exiting. The supervisor also renews certificates. SIGTERM stops it and leaves the members running.
    """
    from replica_manager.lab.supervisor.supervisor import keep as run_supervisor
    from replica_manager.system import event_loop

    config = _config_in(runtime_dir)
    stop_heartbeat()
    return event_loop.run(run_supervisor(config))


keep = click.Command("keep", callback=supervise.callback, params=supervise.params, help=supervise.help, hidden=True)
"""The name of `supervise` in release 0.1.0."""
cell.add_command(keep)
cell.add_command(apply)
cell.add_command(reconfigure)


def _cell_lock(config: "Config", *, dry_run: bool, is_required: bool = True) -> AbstractContextManager[object]:
    """Acquire the lock that keeps other commands from starting or stopping members.

    The lock is also held during confirmation prompts, so that the plan shown stays valid.

    Args:
        dry_run: take no lock, because nothing will change.
        is_required: if false, continue when locking fails, so that a cell with a failed disk can still be stopped.

    Raises:
        ProcessError: locking failed and `is_required` is true.
    """
    from replica_manager.lab.lock import at_work
    from replica_manager.protocol.control_errors import ProcessError

    lock = ExitStack()
    if not dry_run:
        try:
            lock.enter_context(at_work(config, progress()))
        except ProcessError as error:
            if is_required:
                raise
            progress()(f"{error}; continuing without the lock")
    return lock


def _renew_gateway(config: "Config", *, dry_run: bool) -> None:
    """Start, restart or stop the gateway of a running cell, if the description or the secrets now call for that."""
    from replica_manager.lab.network.cell_network import network_of
    from replica_manager.lab.proxy_process import is_gateway_current, start_proxy
    from replica_manager.lab.up import stored_config
    from replica_manager.services.cell_gateway import configured_gateway

    report, started = progress(), stored_config(Path(config.cell.runtime_dir)) or config
    gateway = configured_gateway(config, lambda line: report(f"warning: {line}"), is_running=True)
    if is_gateway_current(started, gateway):
        return
    step = "start the gateway with the current rules and secrets" if gateway else "stop the gateway"
    if dry_run:
        click.echo(f"would {step}")
        return
    start_proxy(started, network_of(started), gateway, report)
    report(
        f"the gateway {'runs' if gateway else 'is stopped'}; clients connect to {', '.join(_client_addresses(started))}"
    )


def _require_no_recovery(config: "Config", restart: "Restart") -> None:
    """Fail if a running cell needs a manual recovery, instead of just reporting that it is already running."""
    from replica_manager.admin.cell_view import look
    from replica_manager.lab.restart_plan import require_no_outage
    from replica_manager.protocol.health import SERVES

    view = look(config)
    if (restart.without or restart.accepts_loss) and view.state not in SERVES:
        raise click.UsageError(
            f"the cell {config.cell.name} is running: run `spare cell down` first, then repeat this command"
        )
    require_no_outage(view.answers.values())


def _running_error(config: "Config") -> click.UsageError:
    return click.UsageError(f"the cell {config.cell.name} is running: run `spare cell down` before using --fresh")


def _require_restart_options(config: "Config", without: tuple[int, ...], *, fresh: bool, accept_loss: bool) -> None:
    """Reject invalid or conflicting restart options."""
    if fresh and (without or accept_loss):
        raise click.UsageError("--fresh deletes the state, so it cannot be combined with --without or --accept-loss")
    require_servers(config, without, "--without")
    if len(set(without)) == len(config.server):
        raise click.BadParameter("at least one server must remain", param_hint="--without")


def _checked_import(config: "Config", file: Path | None, digest: str, *, fresh: bool) -> "ImportedState | None":
    """Verify the file to import, if any. Call this before starting or deleting anything.

    Raises:
        StateFileError: the file is damaged or does not fit this cell.
    """
    if file is None:
        if digest:
            raise click.UsageError("--digest needs --import")
        return None
    from replica_manager.config.paths import CellPaths
    from replica_manager.lab.import_state import read_import
    from replica_manager.lab.up import has_served, is_running

    if is_running(config) or (has_served(CellPaths.of(config)) and not fresh):
        raise click.UsageError(
            f"the cell {config.cell.name} already has a state; to replace it, run `spare cell down` and add --fresh"
        )
    return read_import(config, file.absolute(), digest, progress())


def _risk_lines(config: "Config", restart: "Restart") -> list[str]:
    from replica_manager.admin.fault_model import fault_model

    if fault_model(config.cell).has_membership:
        return []  # the absent server stays a member, and catches up when it is started
    lines = [
        (
            f"continue without server {server}: if it is still running anywhere, clients get conflicting replies; "
            "writes that only it has are lost, and its log and disks are set aside"
        )
        for server in restart.without
    ]
    if lines and restart.accepts_loss:
        lines.append("continue from logs that may be outdated: acknowledged writes that they lack are lost")
    return lines


def _findings(path: Path) -> "list[Finding]":
    from replica_manager.admin.checks.preflight import check as check_file

    return check_file(path, image_problem)


def checked_config(path: Path) -> "Config":
    """Return the configuration and print its warnings.

    Raises:
        ConfigError: it has errors, or this machine lacks something that it needs.
    """
    from replica_manager.config.findings import ConfigError
    from replica_manager.config.loader import load

    findings = _findings(path)
    if any(finding.severity == "error" for finding in findings):
        raise ConfigError(str(path), findings)
    for finding in findings:
        click.echo(finding.render(str(path)), err=True)
    return load(path)


def _config_in(runtime_dir: Path) -> "Config":
    from replica_manager.lab.up import stored_config

    config = stored_config(runtime_dir.absolute())
    if config is None:
        raise click.BadParameter(f"no cell was started with {runtime_dir}", param_hint="--runtime-dir")
    return config


def _started_config(settings: Settings, runtime_dir: Path | None, *, purge: bool) -> "Config":
    """Return the configuration that the cell was started with, or else the one in the file.

    Raises:
        ForeignDirectory: another cell was started there, or `--purge` would delete a different `state_dir` than the
            file names.
    """
    from replica_manager.lab.directories import require_own, require_unmoved
    from replica_manager.lab.up import stored_config
    from replica_manager.protocol.control_errors import ForeignDirectory

    if runtime_dir is not None:
        return _config_in(runtime_dir)
    config = settings.load()
    _require_one_machine(config)
    require_own(config)
    require_unmoved(config)
    stored = stored_config(Path(config.cell.runtime_dir)) or config
    if purge and stored.cell.state_dir != config.cell.state_dir:
        # Two copies of a project share the cell name and thus the default runtime_dir. These remains are from the other
        # copy.
        raise ForeignDirectory(
            f"the cell {stored.cell.name} that was started with runtime_dir {stored.cell.runtime_dir} has its state in "
            f"{stored.cell.state_dir}, not in {config.cell.state_dir}",
            f"remove what is left of it first: spare cell down --runtime-dir {stored.cell.runtime_dir}",
        )
    return stored


def _require_one_machine(config: "Config") -> None:
    if config.cell.kind != "one-machine":
        raise click.UsageError(
            "this cell runs on several hosts: use `spare deploy` to start it, `spare deploy --stop` to stop it, and "
            "`spare restore` to import a state; on a host, `spare server run --id N` runs one server"
        )


def _up_lines(config: "Config") -> list[str]:
    from replica_manager.admin.fault_model import fault_model
    from replica_manager.services.cell_gateway import configured_gateway

    members = [f"server {server.id}" for server in config.server] + [f"witness {one.id}" for one in config.witness]
    if configured_gateway(config):
        members.append("the gateway")
    elif fault_model(config.cell).has_proxy:
        members.append("the proxy")
    networks = ["create the cell's network namespaces"] if config.cell.network == "namespaces" else []
    size_mib = config.cell.state_disk_mib
    disks = [f"mount a disk of {size_mib} MiB for server {server.id}" for server in config.server if size_mib]
    return ["issue keys that are missing or due", *disks, *networks, *(f"start {member}" for member in members)]


def _client_addresses(config: "Config") -> list[str]:
    from replica_manager.admin.fault_model import fault_model
    from replica_manager.config.byzantine_rules import proxy_address
    from replica_manager.lab.proxy_process import gateway_url

    if _serves_database(config):
        return ["`spare proxy --postgres-listen ADDRESS:PORT`"]
    if url := gateway_url(config):
        return [f"the gateway at {url}"]
    if fault_model(config.cell).has_proxy:
        return [f"the proxy at {proxy_address(config)[0].text}"]
    return [server.publish or server.public_address for server in config.server]


def _serves_database(config: "Config") -> bool:
    from images.services.schema import DESCRIPTION_FILE
    from replica_manager.config.findings import ConfigError
    from replica_manager.services.description_check import load_description

    try:
        return load_description(config.path.with_name(DESCRIPTION_FILE)).served_database is not None
    except ConfigError:
        return False


def image_problem(config: "Config", server: "ServerSection") -> tuple[str, str] | None:
    """Return an error message and a hint if the image of `server` cannot be used, otherwise `None`."""
    from images.errors import ImageError
    from replica_manager.hypervisor.boot_image import image_name

    try:
        image_name(config, server.id, server.image)
    except ImageError as error:
        return str(error).rstrip("."), error.hint.rstrip(".")
    return None


# -- the diversity report ------------------------------------------------------------------------------------


def diversity_of(config: "Config") -> "Diversity":
    """Assess the diversity of a valid configuration, using the images and disks that this machine can see."""
    from replica_manager.admin.checks.diversity import assess
    from replica_manager.admin.checks.preflight import disk_of

    software = {server.id: _software(config, server.image) for server in config.server}
    second = {server.id: _software(config, server.second_image) for server in config.server if server.second_image}
    return assess(config, software, lambda directory: disk_of(Path(directory)), second)


def diversity_document(diversity: "Diversity") -> dict[str, Any]:
    """Return the report as a JSON document."""
    return asdict(diversity)


def print_diversity(diversity: "Diversity") -> None:
    """Print the report as a table."""
    rows = [(part.name, part.score, part.verdict, part.detail) for part in diversity.parts]
    click.echo(f"diversity: {diversity.score} of 100")
    console().print(table(("PART", "SCORE", "VERDICT", "REASON"), rows, right=("SCORE",)))
    names = [f"{package.name} {package.versions[0]}" for package in diversity.same]
    if names and diversity.parts[0].score:
        more = f" and {len(names) - NAMES_SHOWN_MAX} more" if len(names) > NAMES_SHOWN_MAX else ""
        click.echo(f"the same on every server: {', '.join(names[:NAMES_SHOWN_MAX])}{more}")
    for defect in diversity.defects:
        click.echo(f"a defect in {defect.image}: {defect.effect} ({defect.detail})")


def _software(config: "Config", image: str) -> "Software | None":
    """Return the packages of an image, or `None` if the cell uses no images or the local catalog lacks this one."""
    if config.hypervisor.driver == "subprocess":
        return None
    from images.errors import ImageError
    from replica_manager.admin.checks.diversity import Software
    from replica_manager.admin.local_catalog import local_catalog

    catalog = local_catalog(config)
    try:
        found = catalog.resolve(image, is_fault_injection_allowed=config.fault_injection)
    except ImageError:
        return None
    return Software(found.image_id, dict(packages_of(found.manifest)))


def packages_of(manifest: "Manifest") -> Iterator[tuple[str, str]]:
    """Yield the name and version of every package in an image. SPARE's own packages have a digest as their version."""
    yield from manifest.packages.items()
    kernel, _, version = manifest.kernel_package.rpartition(" ")
    yield kernel, version
    for wheel in manifest.wheels:
        name, version, *_ = wheel.split("-")
        # Use the Debian name, so that a library matches whether it came from a wheel or a Debian package.
        yield f"python3-{re.sub('[-_.]+', '-', name).lower()}", version
    for name, digest in manifest.project_packages.items():
        yield name, digest[:12]
