"""`spare recover --hosts`."""

import time
from collections.abc import Callable, Collection

import click

from replica_manager.admin.host_recovery import Turn, hosts_of, read_record, recorded_window
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.failures import failure_of
from replica_manager.cli.options import Settings, require_servers
from replica_manager.cli.output import inert, print_json
from replica_manager.cli.questions import confirm_plan
from replica_manager.cli.streams import stop_heartbeat
from replica_manager.cli.terminal import wrapped_progress
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.deploy.hosts.recovery.site import has_untrusted_hosts, renew_host
from replica_manager.deploy.interface import Options

CHECK_S = 60.0
"""With --schedule, the longest pause between two looks at the clock and the cell file."""
RETRY_S = 300.0
"""With --schedule, the longest pause after a failed turn."""
Limit = Callable[[Config], float]
"""Returns the seconds that each wait for the servers may take."""


def recover_hosts(
    settings: Settings, options: Options, servers: Collection[int], limit_of: Limit, output: str, **flags: bool
) -> int:
    """Renew the hosts of `servers`, or of all servers. The `flags` are `schedule`, `yes` and `dry_run`."""
    config, schedule = settings.load(), flags.pop("schedule")
    _require_settings(config, schedule=schedule)
    require_servers(config, list(servers))
    remaining = set(servers or hosts_of(config))
    names = ", ".join(host for server, host in hosts_of(config).items() if server in remaining)
    plan = [
        f"lock out and erase {names}, one at a time, with {config.recovery.host_command[0]}",
        "deploy to each with new keys, and load the state from the other servers",
        *[f"repeat that every {config.recovery.host_interval_s} s, until Ctrl-C"] * schedule,
    ]
    if not confirm_plan(plan, **flags):
        return ExitCode.OK
    if schedule:
        return _run_schedule(settings, config, options, limit_of, output)
    report, turns, has_companions = wrapped_progress(), [], True
    while remaining:
        turn, has_companions = renew_host(config, options, remaining, report, limit_of(config))  # The last one counts.
        turns.append(turn)
        remaining.discard(turn.server)
    _show(config, turns, output, indent=2)
    return ExitCode.DEGRADED if not has_companions or any(turn.is_rebooted for turn in turns) else ExitCode.OK


def _require_settings(config: Config, *, schedule: bool) -> None:
    if not has_untrusted_hosts(config):
        raise click.UsageError("--hosts is for a cell of hosts whose servers may lie, such as one with pbft")
    if not config.recovery.host_command:
        raise click.UsageError("--hosts needs `host_command` in [recovery]")
    if schedule and not config.recovery.host_interval_s:
        raise click.UsageError("--schedule needs `host_interval_s` in [recovery]")


def _run_schedule(settings: Settings, config: Config, options: Options, limit_of: Limit, output: str) -> int:
    """Take turns until the process is interrupted. A failed turn is reported and tried again."""
    stop_heartbeat()
    click.echo(f"renewing each host every {config.recovery.host_interval_s} s; Ctrl-C stops", err=True)
    try:
        while True:
            try:
                _require_settings(current := settings.load(), schedule=True)  # A server may have moved.
                config, hosts, now_s = current, hosts_of(current), time.time()
                due_s = read_record(key_directory(config)).due_s(hosts, config.recovery.host_interval_s, now_s)
                if due_s > now_s:
                    time.sleep(min(CHECK_S, due_s - now_s))
                else:
                    turn, _ = renew_host(config, options, hosts, wrapped_progress(), limit_of(config))
                    _show(config, [turn], output, None)
            except Exception as error:  # noqa: BLE001  (an end could leave a host erased, and the others unrenewed)
                click.echo("\n".join(failure_of(error).lines), err=True)
                time.sleep(min(RETRY_S, config.recovery.host_interval_s / len(config.server)))
    except KeyboardInterrupt:  # the normal way to stop
        return ExitCode.OK


def _show(config: Config, turns: list[Turn], output: str, indent: int | None) -> None:
    record, interval_s = read_record(key_directory(config)), config.recovery.host_interval_s
    window = recorded_window(record, hosts_of(config), interval_s, time.time())
    if output == "json":
        keys = ("server", "host", "began_s", "is_rebooted", "has_differed")
        rows = [{key: getattr(turn, key) for key in keys} for turn in turns]
        print_json({"turns": rows, "window": window._asdict()}, indent=indent)
        return
    for turn in turns:
        outcome = "rebooted, not reinstalled" if turn.is_rebooted else "reinstalled"
        click.echo(inert(f"server {turn.server} on {turn.host}: {outcome}{'; its state differed' * turn.has_differed}"))
    click.echo(window.text)
