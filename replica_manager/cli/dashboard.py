"""`spare dashboard`."""

import contextlib
import sys
from pathlib import Path

import click

from replica_manager.cli.options import Settings, config_option
from replica_manager.cli.streams import stop_heartbeat
lazy from replica_manager.api import tokens
lazy from replica_manager.api.app import create_app, open_port, serve, url_of
lazy from replica_manager.api.watcher import Watcher
lazy from replica_manager.protocol.addresses import Address, parse_address

FILE = click.Path(dir_okay=False, path_type=Path)


@click.command()
@click.option("--listen", default="127.0.0.1:8470", show_default=True, metavar="ADDRESS:PORT", help="Address to serve.")
@click.option(
    "--token-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory of the login tokens.  [default: ~/.local/state/spare/dashboard/CELL]",
)
@click.option("--tls-certificate", type=FILE, help="Serve HTTPS with this PEM chain; required outside loopback.")
@click.option("--tls-key", type=FILE, help="Private key for --tls-certificate.")
@click.option("--host-name", "host_names", multiple=True, metavar="NAME", help="DNS name that browsers use.")
@click.option("--exit-with-stdin", is_flag=True, hidden=True)
@config_option
@click.pass_obj
def dashboard(
    settings: Settings,
    listen: str,
    token_dir: Path | None,
    tls_certificate: Path | None,
    tls_key: Path | None,
    host_names: tuple[str, ...],
    exit_with_stdin: bool,
) -> None:
    """Serve a web page and a REST API for the cell, until Ctrl-C or SIGTERM."""
    if (tls_certificate is None) != (tls_key is None):
        raise click.UsageError("use --tls-certificate and --tls-key together")
    tls = (tls_certificate, tls_key) if tls_certificate and tls_key else None
    config, address = settings.load(), _parse_listen(listen)
    directory = token_dir or tokens.default_directory(config.cell.name)
    with open_port(address, tls) as listening, contextlib.suppress(KeyboardInterrupt):
        by_role = tokens.load_tokens(directory)
        names = (*host_names, address.host)
        with Watcher(config) as watcher:
            app = create_app(watcher, by_role, names)
            url = url_of(listening, names[0], tls)
            click.echo(f"dashboard of cell {config.cell.name}: {url}")
            for role, token in by_role.items():
                # Output that is not a terminal may be a log, which must not contain a token.
                file = tokens.token_file(directory, role)
                click.echo(f"{role + ':':7} {tokens.login_url(url, token) if sys.stdout.isatty() else file}")
            stop_heartbeat()
            serve(app, listening, tls, exits_with_stdin=exit_with_stdin)


def _parse_listen(text: str) -> Address:
    """Parse an address in which port 0 selects a free port."""
    try:
        return parse_address(text[:-1] + "1")._replace(port=0) if text.endswith(":0") else parse_address(text)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--listen") from error
