"""`spare cell up|down|check|supervise`."""

import re
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from replica_manager.cli.apply import apply
from replica_manager.cli.deploy import require_restart_options, restart_options
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, not_empty, output_option, plan_options
from replica_manager.cli.output import check_summary, console, print_json, table
from replica_manager.cli.reconfigure import reconfigure
from replica_manager.cli.streams import stop_heartbeat
from replica_manager.cli.terminal import Terminal, exit_code, findings_of
lazy from images.errors import ImageError
lazy from images.manifest import Manifest
lazy from replica_manager.admin.checks.diversity import Diversity, Software, assess
lazy from replica_manager.admin.checks.faults import fault_lines, faults_of
lazy from replica_manager.admin.checks.preflight import disk_of
lazy from replica_manager.admin.checks.reflinks import local_reflink_notes
lazy from replica_manager.admin.fault_model import fault_model
lazy from replica_manager.admin.local_catalog import local_catalog
lazy from replica_manager.config.byzantine_rules import tolerance_of
lazy from replica_manager.config.schema import Config
lazy from replica_manager.deploy.hosts.front.check import front_findings
lazy from replica_manager.deploy.machine.implementation import one_machine
lazy from replica_manager.deploy.machine.procedures import start_cell, stop_cell
lazy from replica_manager.deploy.machine.restart_plan import Restart
lazy from replica_manager.deploy.machine.supervisor.supervisor import keep as run_supervisor
lazy from replica_manager.deploy.machine.up import stored_config
lazy from replica_manager.system import event_loop

NAMES_SHOWN_MAX = 40
"""Maximum number of shared packages to list. `-o json` lists all."""


@click.group()
def cell() -> None:
    """Check a cell file, or manage a one-machine cell step by step."""


@cell.command()
@config_option
@output_option
@click.pass_obj
def check(settings: Settings, output: str) -> int:
    """Check the configuration file.

    Reports all errors and warnings with line numbers. Warnings do not affect the exit code. A valid configuration also
    gets a diversity score, which is higher the less its replicas have in common.
    """
    findings = findings_of(settings.path)
    errors = sum(finding.severity == "error" for finding in findings)
    config = None if errors else settings.load()
    if config is not None and config.front.is_enabled:
        findings = sorted([*findings, *front_findings(settings.path)], key=lambda finding: finding.line)
        errors = sum(finding.severity == "error" for finding in findings)
        config = None if errors else config
    diversity = None if config is None else diversity_of(config)
    notes = [] if config is None else local_reflink_notes(config)
    tolerance = None
    if config is not None and fault_model(config.cell).has_membership:
        tolerance = tolerance_of(config)
    if output == "json":
        fields = ("severity", "line", "path", "message", "suggestion")
        rows = [{field: getattr(finding, field) for field in fields} for finding in findings]
        scored = None if diversity is None else diversity_document(diversity)
        document = {"file": str(settings.path), "ok": errors == 0, "findings": rows, "diversity": scored}
        document["faults"] = None if config is None else faults_of(config)._asdict()
        document["notes"] = notes
        print_json(document if tolerance is None else document | {"tolerance": tolerance._asdict()})
    else:
        for finding in findings:
            click.echo(finding.render(str(settings.path)))
        for note in notes:
            click.echo(f"{settings.path}: note: {note}")
        click.echo(f"{settings.path}: {check_summary(errors, len(findings) - errors)}", err=True)
        if config is not None:
            click.echo("\n".join(fault_lines(config)))
        if tolerance is not None:
            click.echo(tolerance.text)
        if diversity is not None:
            print_diversity(diversity)
    return ExitCode.USAGE if errors else ExitCode.OK


@cell.command()
@config_option
@click.option("--fresh", is_flag=True, help="Set the cell's existing state aside first.")
@restart_options
@click.option(
    "--import",
    "import_file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Start a new cell from a file written by `spare state export`.",
)
@click.option("--digest", metavar="HEX", callback=not_empty, help="With --import: the expected digest of the state.")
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
    the cell serves but is still restoring its redundancy. A cell that has lost all its disks starts only with --fresh
    or --import.

    If the service has rules for mail, outside calls or workers, the command also starts its gateway. In a running cell,
    it restarts the gateway if the description, a secret or the HTTPS certificate has changed.

    With --import, every domain of a new cell loads the state in FILE and is verified against it before the start
    completes.
    """
    operator = Terminal(settings, yes, dry_run)
    config = one_machine(settings.load(), operator).prepared_config()
    require_restart_options(config, without, fresh=fresh, accept_loss=accept_loss)
    return exit_code(start_cell(config, operator, Restart(without, accept_loss), import_file, digest, fresh=fresh))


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
    operator = Terminal(settings, yes, dry_run)
    if runtime_dir is None:
        one_machine(settings.load(), operator).remove(purge=purge, left_out=())
    else:
        stop_cell(_config_in(runtime_dir), operator, purge=purge)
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

    `spare deploy` starts this command in the background. The restart delay grows from 1 s to 30 s if a member keeps
    exiting. The supervisor also renews certificates. SIGTERM stops it and leaves the members running.
    """
    config = _config_in(runtime_dir)
    stop_heartbeat()
    return event_loop.run(run_supervisor(config))


cell.add_command(apply)
cell.add_command(reconfigure)


def _config_in(runtime_dir: Path) -> Config:
    config = stored_config(runtime_dir.absolute())
    if config is None:
        raise click.BadParameter(f"no cell was started with {runtime_dir}", param_hint="--runtime-dir")
    return config


# -- the diversity report ------------------------------------------------------------------------------------


def diversity_of(config: Config) -> Diversity:
    """Assess the diversity of a valid configuration, using the images and disks that this machine can see."""
    software = {server.id: _software(config, server.image) for server in config.server}
    second = {server.id: _software(config, server.second_image) for server in config.server if server.second_image}
    return assess(config, software, lambda directory: disk_of(Path(directory)), second)


def diversity_document(diversity: Diversity) -> dict[str, Any]:
    """Return the report as a JSON document."""
    return asdict(diversity)


def print_diversity(diversity: Diversity) -> None:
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


def _software(config: Config, image: str) -> Software | None:
    """Return the packages of an image, or `None` if the cell uses no images or the local catalog lacks this one."""
    if config.hypervisor.driver == "subprocess":
        return None
    catalog = local_catalog(config)
    try:
        found = catalog.resolve(image, is_fault_injection_allowed=config.fault_injection)
    except ImageError:
        return None
    return Software(found.image_id, dict(packages_of(found.manifest)))


def packages_of(manifest: Manifest) -> Iterator[tuple[str, str]]:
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
