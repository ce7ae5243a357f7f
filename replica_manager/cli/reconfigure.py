"""`spare cell reconfigure` and `spare keys refresh`."""

from collections.abc import Callable, Sequence
from functools import partial

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option, plan_options
from replica_manager.cli.output import print_json, progress
from replica_manager.cli.questions import confirm_plan
from replica_manager.cli.terminal import Terminal
lazy from replica_manager.admin.byzantine import reconfiguration
lazy from replica_manager.admin.byzantine.reconfiguration import refresh_keys, require_enrolled_tpms
lazy from replica_manager.admin.fault_model import fault_model
lazy from replica_manager.config.paths import key_directory
lazy from replica_manager.config.schema import Config
lazy from replica_manager.config.signing_files import party_directory
lazy from replica_manager.deploy.machine.mode_change import require_compatible_mode
lazy from replica_manager.deploy.machine.proxy_process import restart_gateway

_timeout_option = click.option(
    "--timeout",
    "timeout_s",
    type=click.FloatRange(min=1),
    default=600,
    show_default=True,
    help="Seconds for each step.",
)


@click.command()
@_timeout_option
@config_option
@output_option
@plan_options
@click.pass_obj
def reconfigure(settings: Settings, timeout_s: float, output: str, yes: bool, dry_run: bool) -> int:
    """Apply the cell file's servers, f, weights, clients and mode (pbft, rebft, minbft, reminbft).

    It also applies checkpoint_slots, request_bytes_max and max_clock_skew_ms. The cell keeps serving.
    A step is refused unless a quorum of its membership holds the state. A server that has lost
    its log gets a new key. Needs the operator's signing key. After a failure, run the command again.
    """
    config, report = _load_with_membership(settings), progress()
    change = partial(reconfiguration.reconfigure, config, report, timeout_s)
    steps = change(dry_run=True)
    if _is_confirmed(steps, output, yes=yes, dry_run=dry_run):
        with Terminal(settings, yes).deployment().changing_membership():
            steps = change()
    return _show(steps, output, dry_run=dry_run)


@click.command()
@click.argument("names", metavar="[NAME]...", nargs=-1)
@_timeout_option
@config_option
@output_option
@plan_options
@click.pass_obj
def refresh(settings: Settings, names: tuple[str, ...], timeout_s: float, output: str, yes: bool, dry_run: bool) -> int:
    """Replace signing keys for good, and enrol TPMs again (pbft, rebft, minbft, reminbft).

    NAME is a server (s0), a client, or `operator`. A server creates its key on its host; it must be running, and may
    have been wiped. The other servers renew their keys with it. Other keys are written to signing/NAME in the key
    directory: copy that to where it is used.

    With minbft and reminbft, the command also enrols the TPM of each server that casts plain votes, as it does after a
    reboot. Without NAME, it does only that, and the exit code is 1 unless every server then shows an enrolled TPM.
    """
    config = _load_with_membership(settings)
    if not (names or config.cell.has_tpms):
        raise click.MissingParameter(param_type="argument", param_hint="'NAME...'")
    change = partial(refresh_keys, config, names, progress(), timeout_s)
    if not names:
        return _enrol(config, change, output, dry_run=dry_run)
    steps = change(dry_run=True)
    if _is_confirmed(steps, output, yes=yes, dry_run=dry_run):
        steps = change()
        if config.byzantine.clients[0] in names:
            restart_gateway(config, progress())
        _advise(config, names)
    return _show(steps, output, dry_run=dry_run)


def _enrol(config: Config, change: Callable[..., Sequence[str]], output: str, *, dry_run: bool) -> int:
    """An enrolment disturbs nothing, so it needs no confirmation."""
    steps = change(dry_run=dry_run)
    if dry_run:
        _is_confirmed(steps, output, yes=True, dry_run=True)  # shows the plan
    else:
        require_enrolled_tpms(config)
    return _show(steps, output, dry_run=dry_run, finding="no TPM has to be enrolled")


def _advise(config: Config, names: Sequence[str]) -> None:
    """Say where the new keys of clients and of the operator have to go."""
    for name in sorted({*config.byzantine.clients, "operator"}.intersection(names)):
        step = "back it up; older copies no longer work" if name == "operator" else "copy it to a proxy elsewhere"
        step = "run `spare deploy`" if name.startswith("gateway-") else step
        click.echo(f"the new key is in {party_directory(key_directory(config), name)}: {step}", err=True)


def _load_with_membership(settings: Settings) -> Config:
    config = settings.load()
    require_compatible_mode(config)
    if not fault_model(config.cell).has_membership:
        raise click.UsageError(f'this command applies only to pbft and rebft, and the mode is "{config.cell.mode}"')
    return config


def _is_confirmed(steps: Sequence[str], output: str, *, yes: bool, dry_run: bool) -> bool:
    return bool(steps) and not (dry_run and output == "json") and confirm_plan(steps, yes=yes, dry_run=dry_run)


def _show(steps: Sequence[str], output: str, *, dry_run: bool, finding: str = "the membership matches the file") -> int:
    if output == "json":
        print_json({"steps": list(steps), "dry_run": dry_run})
    elif not steps:
        click.echo(f"{finding}; nothing to do")
    elif not dry_run:
        click.echo("\n".join(f"done: {step}" for step in steps))
    return ExitCode.OK
