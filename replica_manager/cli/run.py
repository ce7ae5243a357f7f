"""`spare server run` and `spare witness run`: run one member of a cell in the foreground.

Every member process loads this module, so it imports as little as possible. `tests/test_trusted_base.py` checks that.
"""

import gc
import re
from functools import partial
from pathlib import Path

import click

from agreement.identifiers import MemberId
from replica_manager.cli.options import Settings, config_option
from replica_manager.cli.streams import stop_heartbeat
from replica_manager.system import compiled, event_loop
from replica_manager.system.signals import defer_reload


class _MemberGroup(click.Group):
    """Imports the operator's commands only when they are used, so that a member's process does not load them."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*(("join", "leave") if self.name == "server" else ()), "reload", "replace", *super().list_commands(ctx)]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name == "reload":
            from replica_manager.cli.apply import reload_command

            return reload_command(str(self.name))
        if cmd_name == "replace":
            from replica_manager.cli.commands import replace_command

            return replace_command(str(self.name))
        if cmd_name not in ("join", "leave") or self.name != "server":
            return super().get_command(ctx, cmd_name)
        from replica_manager.cli.commands import join_command, leave_command

        return join_command if cmd_name == "join" else leave_command


bootstrap_option = click.option(
    "--bootstrap",
    is_flag=True,
    help="Bootstrap a new cell. Otherwise a member with an empty log joins as a new member.",
)
loss_option = click.option(
    "--accept-loss",
    is_flag=True,
    help="Use the log even if it may lack acknowledged writes.",
)


@click.group(cls=_MemberGroup)
def server() -> None:
    """Run, remove, bring back or replace a server."""


@click.group(cls=_MemberGroup)
def witness() -> None:
    """Run or replace a witness."""


@server.command("run")
@click.option("--id", "server_id", type=int, required=True, help="Id of the server, starting at 0.")
@bootstrap_option
@loss_option
@click.option("--admit", is_flag=True, help="Vote at once with the new key that `spare recover --hosts` has supplied.")
@click.option(
    "--without",
    "vouched",
    type=int,
    multiple=True,
    help=(
        "Continue without this server, which must be lost and certainly not running. First check that the cell does "
        "not serve from other hosts. Writes that only it has are lost. May be repeated."
    ),
)
@click.option(
    "--import",
    "import_file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help=(
        "With --bootstrap: load this state file into the first domains. Every server must import the same state, "
        "so --digest is required."
    ),
)
@click.option("--digest", metavar="HEX", default="", help="The digest that the imported state must have.")
@click.option(
    "--standby",
    metavar="HISTORY",
    default="",
    help="With --import, in the default mode: follow this history instead of serving. `spare standby create` sets it.",
)
@config_option
@click.pass_obj
def run_server_command(
    settings: Settings,
    server_id: int,
    bootstrap: bool,
    accept_loss: bool,
    vouched: tuple[int, ...],
    import_file: Path | None,
    digest: str,
    standby: str,
    admit: bool = False,
) -> int:
    """Run one server in the foreground until it is stopped. `spare deploy` and the systemd units use this command.

    On SIGTERM, the server first answers its clients and leaves the cell. SIGINT stops it at once, and SIGHUP reloads
    the cell file.
    """
    if (import_file is not None) != bool(digest):
        raise click.UsageError(
            "--import and --digest must be used together: servers with different states would never agree"
        )
    if import_file is not None and not bootstrap:
        raise click.UsageError("--import requires --bootstrap: a server of an existing cell already has a state")
    defer_reload()
    stop_heartbeat()
    config = settings.load(suits_every_mode=True)
    _require_member([one.id for one in config.server], "server", server_id)
    for lost in vouched:
        if lost == server_id or lost not in [one.id for one in config.server]:
            raise click.BadParameter(f"{lost} is not another server of the cell", param_hint="--without")
    if standby and not (import_file and config.cell.mode == "spare" and re.fullmatch("[0-9a-f]{64}", standby)):
        raise click.UsageError('--standby needs 64 hexadecimal digits, --import and mode = "spare"')
    runs_pbft = config.cell.is_byzantine
    if admit and (bootstrap or accept_loss or not runs_pbft):
        raise click.UsageError("--admit needs a mode such as pbft, and excludes --bootstrap and --accept-loss")
    if not runs_pbft and (reason := compiled.activate()) and compiled.DIRECTORY.exists():
        click.echo(f"running as plain Python: {reason}", err=True)
    from replica_manager.hypervisor.selection import preload_hypervisor
    from replica_manager.records.state_files.fitting import ImportedState
    from replica_manager.server.domains.disk_images import require_supported_disks
    from replica_manager.server.replaced_member import run_unless_replaced
    from replica_manager.system.system_calls import release_large_blocks

    if not bootstrap:
        require_supported_disks(config, server_id)
    preload_hypervisor(config)
    # Full collections would traverse all loaded modules, and young ones every open request several times.
    gc.freeze()
    gc.set_threshold(7_000, 3, 3)
    # A full cache replaces its hash table again and again. In the heap, the former tables would leave holes.
    release_large_blocks(512 << 10)
    imported = None if import_file is None else ImportedState(import_file, digest, standby)
    if runs_pbft:
        from replica_manager.server.byzantine.main import run_byzantine_server

        if vouched:
            raise click.UsageError("--without does not apply in this mode: the cell serves whenever a quorum runs")
        if config.cell.durability != "sync":  # The supervisor restarts a server with the file as it is now.
            from replica_manager.state.standby.roles import require_durable_pair

            require_durable_pair(config)
        run = partial(run_byzantine_server, config, server_id, bootstrap, accept_loss, imported, admit)
    else:
        from replica_manager.server.main import run_server

        run = partial(
            run_server,
            config,
            server_id,
            is_born=bootstrap,
            vouched=vouched,
            is_loss_accepted=accept_loss,
            imported=imported,
        )
    return event_loop.run(run_unless_replaced(config, MemberId.server(server_id), run, has_vouched=bool(vouched)))


@witness.command("run")
@click.option("--id", "witness_id", type=int, required=True, help="Id of the witness, starting at 0.")
@bootstrap_option
@loss_option
@config_option
@click.pass_obj
def run_witness_command(settings: Settings, witness_id: int, bootstrap: bool, accept_loss: bool) -> int:
    """Run one witness in the foreground until SIGTERM. SIGHUP reloads the cell file."""
    defer_reload()
    stop_heartbeat()
    config = settings.load(suits_every_mode=True)
    if not config.witness:
        settings.load()  # says so if the mode has no witnesses
    _require_member([one.id for one in config.witness], "witness", witness_id)
    from replica_manager.server.replaced_member import run_unless_replaced
    from replica_manager.server.witness import run_witness_process

    run = partial(run_witness_process, config, witness_id, is_born=bootstrap, is_loss_accepted=accept_loss)
    return event_loop.run(run_unless_replaced(config, MemberId.witness(witness_id), run))


def _require_member(known: list[int], kind: str, number: int) -> None:
    if number not in known:
        there = ", ".join(map(str, known)) or "none"
        raise click.BadParameter(f"the cell has no {kind} {number}; it has {there}", param_hint="--id")
