"""`spare proxy`: serves HTTP, PostgreSQL, NFS or Fabric clients, and hides server failures from them."""

import contextlib
import importlib.util
import os
import pwd
import threading
from collections.abc import Sequence
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from replica_manager.admin.fault_model import fault_model
from replica_manager.cli.options import DEFAULT_FILE, Settings, config_option, number_option
from replica_manager.cli.output import progress
from replica_manager.cli.streams import stop_heartbeat
from replica_manager.config.byzantine_rules import CLIENT_NAME, POSTGRES_CLIENT
from replica_manager.config.defaults import proxy_deadline_s
from replica_manager.config.loader import load
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.config.value_rules import network_problem
from replica_manager.protocol.addresses import PORTMAPPER_PORT, Address, parse_address
from replica_manager.proxy_startup.options import (
    Addresses,
    FabricOptions,
    GatewayOptions,
    NfsOptions,
    Options,
    PostgresOptions,
    StandbyOptions,
    StateDirUnusable,
)
from replica_manager.records.processes import ProcessRecords
from replica_manager.system import compiled, scratch
from replica_manager.system.manual import help_footer
from replica_manager.system.processes import is_alive
from replica_manager.system.release import EXTRAS, install_command
lazy from images.services.schema import FRONT_KEY
lazy from images.services.secrets import SECRETS_DIRECTORY_NAME, read_secret
lazy from replica_manager.proxy_startup.failover import run_failover
lazy from replica_manager.proxy_startup.voting import run_voting

POSTGRES_IDLE_S = 10.0
NFS_REQUEST_BYTES = 260 * 1024
"""Enough for the largest call, with its signatures."""
_FRONT_KEY_HELP = "The secret front_key of the cell's image.  [default: secrets/front_key next to the cell file]"
_FILE = click.Path(dir_okay=False, path_type=Path)


@click.command(epilog=help_footer("docs/operate/address.md"))
@click.option(
    "--listen",
    metavar="ADDRESS:PORT",
    help="Address on which to accept HTTP clients. Required without another kind of client or --outside.",
)
@click.option(
    "--inside",
    is_flag=True,
    help="Listen in the cell's client namespace instead of on this machine (one-machine cells with namespaces).",
)
@click.option(
    "--deadline-s",
    type=click.FloatRange(1, 3600),
    help=(
        "Seconds after which an unanswered request fails: with 503 if it was certainly not executed, otherwise "
        "with 504.  [default: three times the service's request_timeout_s, and at least 30]"
    ),
)
@number_option(
    "--connections-max", click.IntRange(1, 1_000_000), default=8192, help="Maximum number of client connections."
)
@number_option(
    "--requests-max",
    click.IntRange(1, 1_000_000),
    default=2048,
    help="Maximum number of requests in flight. Further requests get 503.",
)
@click.option(
    "--tls-certificate",
    type=_FILE,
    help="Serve HTTPS with this PEM certificate chain, reloaded when it changes.  [default: as in [http]]",
)
@click.option("--tls-key", type=_FILE, help="Private key for --tls-certificate.")
@click.option("--no-tls", is_flag=True, help="Serve plain HTTP even if [http] sets a certificate.")
@click.option(
    "--trusted-proxy",
    "trusted_proxies",
    multiple=True,
    metavar="NETWORK",
    help="Accept client addresses supplied by this address or network. May be repeated.  [default: as in [http]]",
)
@click.option(
    "--proxy-protocol/--no-proxy-protocol",
    default=None,
    help="Expect a PROXY protocol header from trusted proxies.  [default: as in [http]]",
)
@click.option(
    "--state-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help=(
        "Keep the addresses of servers that have moved, the cell's handovers, the identity of NFS clients and the "
        "last block of each Fabric channel here.  [default: $STATE_DIRECTORY, or ~/.local/state/spare]"
    ),
)
@click.option(
    "--framed-listen",
    metavar="ADDRESS:PORT",
    help="Address on which to accept clients of the framed protocol (modes pbft and rebft).",
)
@click.option(
    "--client",
    metavar="NAME",
    help=(
        "Sign as this client; one process per name (modes pbft and rebft).  [default: the first in [byzantine]; with "
        "--postgres-listen or --nfs-listen, `postgres` or `nfs` if it is listed]"
    ),
)
@click.option(
    "--standby",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help=(
        "The directory or file of the standby cell. Hold replies for it if the cell demands that, and use it after "
        "its promotion (modes pbft and rebft)."
    ),
)
@click.option(
    "--standby-client", metavar="NAME", help="Sign as this client in that cell.  [default: as --client, plus `-remote`]"
)
@click.option(
    "--postgres-listen",
    metavar="ADDRESS:PORT",
    help="Address on which to accept PostgreSQL clients. If the proxy has a certificate, they must use TLS.",
)
@click.option("--postgres-key", type=_FILE, help=_FRONT_KEY_HELP)
@click.option(
    "--postgres-idle-s",
    type=click.FloatRange(0, 86400, min_open=True),
    help=f"Seconds for which an idle transaction may keep others waiting.  [default: {POSTGRES_IDLE_S:g}]",
)
@click.option("--nfs-listen", metavar="ADDRESS:PORT", help="Address on which to accept NFS clients and their mounts.")
@click.option(
    "--nfs-allow",
    multiple=True,
    metavar="NETWORK",
    help="Admit only NFS clients in this network. May be repeated. Required unless --nfs-listen is a loopback address.",
)
@click.option(
    "--nfs-any-port",
    is_flag=True,
    help="Also believe NFS calls from ports above 1023. Every user of an admitted machine can then act as any other.",
)
@click.option(
    "--nfs-portmapper",
    metavar="ADDRESS:PORT",
    help="Address on which to refuse the file locks of NFS clients.  [default: port 111 of --nfs-listen, unless that "
    "is a loopback address]",
)
@click.option("--nfs-key", type=_FILE, help=_FRONT_KEY_HELP)
@click.option(
    "--fabric-listen",
    metavar="ADDRESS:PORT",
    help="Address on which to accept Hyperledger Fabric's clients and peers, over TLS (modes pbft and rebft).",
)
@click.option(
    "--fabric-msp",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="The orderer's local MSP, whose key signs the blocks.",
)
@click.option(
    "--fabric-genesis", type=_FILE, multiple=True, help="Serve this genesis block's channel. May be repeated."
)
@click.option(
    "--fabric-accept-loss",
    metavar="ID",
    multiple=True,
    help=(
        "With a cell's id from the log, do not wait for the other organizations to confirm its restore. With a "
        "proxy's id, replace that proxy. A restore can then lose what only they have signed or accepted, and the chain "
        "forks if a peer has such a block."
    ),
)
@click.option(
    "--outside",
    metavar="SERVICE",
    help=(
        "Also be the gateway that delivers the service's mail, makes its outside calls and runs its workers and "
        "daemons. SERVICE is its description, the name of an example, or a file gateway.json."
    ),
)
@click.option("--metrics-listen", metavar="ADDRESS:PORT", help="Serve /metrics and /healthz here.")
@click.option(
    "--certificate-status",
    type=_FILE,
    hidden=True,
    help="On a front host: the status of HAProxy's certificate, for /metrics.",
)
@click.option(
    "--drain-s",
    type=click.FloatRange(0, 3600),
    default=0,
    help=(
        "After SIGTERM, fail /healthz but keep serving for up to this many seconds, until a load balancer has stopped "
        "sending requests."
    ),
)
@click.option(
    "--access-log",
    type=click.Choice(["combined", "json", "off"]),
    default="off",
    show_default=True,
    help="Write a line for each HTTP request, with its sequence number, to standard output.",
)
@click.option(
    "--link-key",
    type=_FILE,
    help=(
        "Encrypt the links to the servers with this file from `spare keys proxy add` (mode spare).  "
        "[default: the unit's link.pem, or a key from the cell's key directory]"
    ),
)
@click.option(
    "--user", metavar="NAME", help="If started as root, continue as this user (with --outside).  [default: nobody]"
)
@config_option
@click.pass_obj
def proxy(
    settings: Settings,
    /,
    listen: str | None,
    inside: bool,
    deadline_s: float | None,
    connections_max: int,
    requests_max: int,
    state_dir: Path | None = None,
    framed_listen: str | None = None,
    client: str | None = None,
    outside: str | None = None,
    metrics_listen: str | None = None,
    user: str | None = None,
    access_log: str = "off",
    link_key: Path | None = None,
    certificate_status: Path | None = None,
    drain_s: float = 0,
    postgres_listen: str | None = None,
    postgres_key: Path | None = None,
    postgres_idle_s: float | None = None,
    nfs_listen: str | None = None,
    nfs_allow: tuple[str, ...] = (),
    nfs_key: Path | None = None,
    nfs_any_port: bool = False,
    nfs_portmapper: str | None = None,
    standby: Path | None = None,
    standby_client: str | None = None,
    fabric_listen: str | None = None,
    fabric_msp: Path | None = None,
    fabric_genesis: tuple[Path, ...] = (),
    fabric_accept_loss: tuple[str, ...] = (),
    **http_options: Any,
) -> None:
    """Serve HTTP, PostgreSQL, NFS or Fabric clients, and fail over between servers.

    Runs in the foreground until Ctrl-C or SIGTERM, ideally close to the clients. When a server fails, the proxy retries
    its requests on another one. It uses the framed protocol, so each request is executed at most once. The cell needs
    `[service] listen = "http"`, or a service that accepts HTTP requests as payloads.

    In the modes pbft and rebft, the proxy is the only way in. It signs the requests, and passes on a reply only if f+1
    servers agree on it. Its users must trust it.

    With --outside, it is also the service's gateway, and holds its API keys.

    With --postgres-listen, it accepts the clients of a PostgreSQL cell. They must all use the same proxy.

    With --nfs-listen, it accepts the clients of an NFS cell, and believes the user ids that come from a port
    below 1024.

    With --fabric-listen, it is one organization's orderer in a cell of the service fabric-orderer.

    Status 503 with Retry-After means that the request was not executed. 502 means that there is no reply; the body
    states whether the request was executed. 504 means that the outcome is unknown.
    """
    stop_heartbeat()
    if all(option is None for option in (listen, framed_listen, outside, postgres_listen, nfs_listen, fabric_listen)):
        raise click.UsageError("Missing option '--listen'.")
    gateway = _gateway_options(outside, user)
    addresses = _addresses(listen, framed_listen, postgres_listen, nfs_listen, metrics_listen)
    if drain_s and addresses.metrics is None:
        raise click.UsageError("--drain-s needs --metrics-listen, where the load balancer checks /healthz")
    # Large requests and results wait in temporary files, and /tmp may be in memory.
    os.environ.setdefault("TMPDIR", _unit_state_dir() or str(scratch.PARENT))
    has_access_log = access_log != "off"
    config = _with_http_options(settings.load(), has_access_log=has_access_log, **http_options)
    options = Options(
        addresses=addresses,
        inside=inside,
        deadline_ms=round(_deadline_s(config, deadline_s) * 1000),
        connections_max=connections_max,
        requests_max=requests_max,
        state_dir=state_dir or _default_state_dir(),
        gateway=gateway,
        postgres=_postgres_options(config, postgres_listen, postgres_key, postgres_idle_s),
        nfs=_nfs_options(config, addresses.nfs, nfs_allow, nfs_key, nfs_any_port, nfs_portmapper),
        standby=_standby_options(config, standby, standby_client),
        access_format=access_log if has_access_log else None,
        certificate_status=certificate_status,
        drain_s=drain_s,
        progress=progress,
        fabric=_fabric_options(
            config,
            _parsed(fabric_listen, "--fabric-listen", *addresses),
            fabric_msp,
            fabric_genesis,
            fabric_accept_loss,
        ),
    )
    if inside and not config.cell.has_namespaces:
        raise click.UsageError("--inside: the cell has no network namespaces")
    other_parts = (
        gateway,
        options.postgres,
        options.nfs,
        options.fabric,
        framed_listen,
        addresses.metrics,
        has_access_log,
    )
    is_plain = not any((*other_parts, standby, inside, link_key, *http_options.values()))
    if is_plain and _is_gateway_at(config, listen):
        _wait_beside_gateway(config)
    elif fault_model(config.cell).has_proxy:
        _run_voting(config, options, client, link_key)
    else:
        _run_failover(config, options, client, link_key)


def _run_voting(config: Config, options: Options, client: str | None, link_key: Path | None) -> None:
    if link_key is not None:
        raise click.UsageError(
            f'--link-key does not apply to mode = "{config.cell.mode}": its links use the TLS key of --client'
        )
    name = _client_name(config, client, options)
    if (reason := compiled.activate()) and compiled.DIRECTORY.exists():
        click.echo(f"running as plain Python: {reason}", err=True)
    try:
        run_voting(config, options, name)
    except StateDirUnusable as error:
        raise click.BadParameter(str(error), param_hint="--state-dir") from error


def _run_failover(config: Config, options: Options, client: str | None, link_key: Path | None) -> None:
    if options.addresses.framed is not None or client is not None:
        raise click.UsageError(
            f'--framed-listen and --client do not apply to mode = "{config.cell.mode}": its servers accept framed '
            "clients themselves"
        )
    run_failover(config, options, link_key)


def _is_gateway_at(config: Config, listen: str | None) -> bool:
    """Whether the cell's supervisor runs a gateway on this machine, and that has this address."""
    paths = CellPaths.of(config)
    if listen != config.gateway.address or not os.path.exists(paths.gateway_settings):
        return False
    records = ProcessRecords(paths.processes).read()
    return any(record.kind == "proxy" and is_alive(record.identity) for record in records)


def _wait_beside_gateway(config: Config) -> None:
    """Scripts that were written before the cell had a gateway start a proxy at its address, and expect it to stay."""
    progress()(f"listening for HTTP on {config.gateway.address} through the cell's gateway; this command is not needed")
    with contextlib.suppress(KeyboardInterrupt):
        threading.Event().wait()


# -- the options ---------------------------------------------------------------------------------------------


def _addresses(
    listen: str | None,
    framed_listen: str | None,
    postgres_listen: str | None,
    nfs_listen: str | None,
    metrics_listen: str | None,
) -> Addresses:
    http = _parsed(listen, "--listen")
    framed = _parsed(framed_listen, "--framed-listen")
    if http is not None and http == framed:
        raise click.UsageError("--listen and --framed-listen need different ports")
    metrics = _parsed(metrics_listen, "--metrics-listen", http, framed)
    postgres = _parsed(postgres_listen, "--postgres-listen", http, framed, metrics)
    nfs = _parsed(nfs_listen, "--nfs-listen", http, framed, metrics, postgres)
    return Addresses(http, framed, postgres, nfs, metrics)


def _parsed(text: str | None, option: str, *taken: Address | None) -> Address | None:
    if text is None:
        return None
    try:
        address = parse_address(text)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=option) from error
    if address in taken:
        raise click.UsageError(f"{option} needs a port of its own")
    return address


def _standby_options(config: Config, path: Path | None, client: str | None) -> StandbyOptions | None:
    if path is None:
        if client is not None:
            raise click.UsageError("--standby-client needs --standby")
        return None
    if not fault_model(config.cell).has_proxy:
        raise click.UsageError(
            f'--standby does not apply to mode = "{config.cell.mode}": after a promotion, use a proxy of the new cell'
        )
    if client is not None and not CLIENT_NAME.fullmatch(client):
        message = f"{client[:40]!r} cannot be a client; use a name that the standby admits"
        raise click.BadParameter(message, param_hint="--standby-client")
    return StandbyOptions(load_standby(path), client)


def load_standby(path: Path) -> Config:
    """Return the configuration in a cell's file or directory. Raises `ConfigError`."""
    config = load(path / DEFAULT_FILE if path.is_dir() else path)
    if not fault_model(config.cell).has_proxy:
        message = f'cell {config.cell.name} has mode = "{config.cell.mode}"; both cells need pbft or rebft'
        raise click.BadParameter(message, param_hint="--standby")
    return config


def _gateway_options(outside: str | None, user: str | None) -> GatewayOptions | None:
    if outside is not None:
        return GatewayOptions(outside, _account(user))
    if user is not None:
        raise click.UsageError("--user needs --outside")
    return None


def _account(user: str | None) -> pwd.struct_passwd | None:
    """Return the user to become, or None if the process is not root."""
    if os.geteuid() != 0:
        if user is not None:
            raise click.UsageError("--user needs root")
        return None
    try:
        return pwd.getpwnam(user or "nobody")
    except KeyError:
        raise click.BadParameter(f"there is no user {user or 'nobody'!r}", param_hint="--user") from None


def _postgres_options(
    config: Config, listen: str | None, key_file: Path | None, idle_s: float | None
) -> PostgresOptions | None:
    if listen is None:
        if key_file is not None or idle_s is not None:
            raise click.UsageError("--postgres-key and --postgres-idle-s need --postgres-listen")
        return None
    key = _front_key(config, key_file, "--postgres-key")
    return PostgresOptions(
        key, idle_s or POSTGRES_IDLE_S, config.service.concurrent_writers, config.service.readers_keep_turn
    )


def _nfs_options(
    config: Config,
    address: Address | None,
    networks: Sequence[str],
    key_file: Path | None,
    believes_any_port: bool,
    portmapper_text: str | None,
) -> NfsOptions | None:
    if address is None:
        if networks or key_file is not None or believes_any_port or portmapper_text:
            raise click.UsageError("--nfs-allow, --nfs-any-port, --nfs-portmapper and --nfs-key need --nfs-listen")
        return None
    _check_networks(networks, "--nfs-allow")
    if not networks and not _is_loopback(address.host):
        raise click.UsageError(
            f"an NFS client that reaches {address.text} can act as any user: name the networks that you trust with "
            "--nfs-allow, or listen on 127.0.0.1"
        )
    if config.limits.request_bytes_max < NFS_REQUEST_BYTES:
        raise click.UsageError(f"--nfs-listen needs a request_bytes_max of at least {NFS_REQUEST_BYTES} in [limits]")
    # On loopback, a client reaches the portmapper of its own machine.
    usual = None if _is_loopback(address.host) else Address(address.host, PORTMAPPER_PORT)
    portmapper = _parsed(portmapper_text, "--nfs-portmapper", address) or usual
    key = _front_key(config, key_file, "--nfs-key")
    return NfsOptions(key, tuple(map(ip_network, networks)), believes_any_port, portmapper)


def _fabric_options(
    config: Config,
    address: Address | None,
    msp: Path | None,
    genesis_blocks: Sequence[Path],
    accepted_ids: Sequence[str],
) -> FabricOptions | None:
    if address is None and msp is None and not genesis_blocks and not accepted_ids:
        return None
    if address is None or msp is None or not genesis_blocks:
        raise click.UsageError("use --fabric-listen, --fabric-msp and --fabric-genesis together")
    if not all(map(importlib.util.find_spec, EXTRAS["fabric"])):
        raise click.UsageError(
            "--fabric-listen needs grpcio and hyperledger-fabric-protos, which the Debian package lacks: install SPARE "
            f"into a virtual environment, as docs/install.md shows, and run `{install_command('fabric')}` there"
        )
    if not fault_model(config.cell).has_proxy:
        raise click.UsageError(f'--fabric-listen needs mode = "pbft" or "rebft", not "{config.cell.mode}"')
    if not config.http.tls_certificate:
        raise click.UsageError("--fabric-listen needs --tls-certificate and --tls-key, from the organization's TLS CA")
    return FabricOptions(address, msp, genesis_blocks, accepted_ids)


def _check_networks(networks: Sequence[str], option: str) -> None:
    for text in networks:
        if problem := network_problem(text):
            raise click.BadParameter(problem, param_hint=option)


def _is_loopback(host: str) -> bool:
    """This cannot use `intake`, which must not be imported before `compiled.activate`."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _front_key(config: Config, key_file: Path | None, option: str) -> bytes:
    file = key_file or config.path.parent / SECRETS_DIRECTORY_NAME / FRONT_KEY
    try:
        return read_secret(file.parent, file.name, is_trimmed=True).encode()
    except OSError as error:
        message = f"{file} cannot be read: {error.strerror}; name the {FRONT_KEY} with which the cell's image was built"
        raise click.BadParameter(message, param_hint=option) from error


def _client_name(config: Config, given: str | None, options: Options) -> str:
    if given is not None and not CLIENT_NAME.fullmatch(given):
        message = f"{given[:40]!r} cannot be a client; the file lists {', '.join(config.byzantine.clients)}"
        raise click.BadParameter(message, param_hint="--client")
    clients = config.byzantine.clients
    usual = POSTGRES_CLIENT if options.postgres else "nfs" if options.nfs else clients[0]
    return given or (usual if usual in clients else clients[0])


def _with_http_options(
    config: Config,
    *,
    has_access_log: bool,
    tls_certificate: Path | None,
    tls_key: Path | None,
    no_tls: bool,
    trusted_proxies: tuple[str, ...],
    proxy_protocol: bool | None,
) -> Config:
    """Return `config` with `[http]` overridden by the command line options."""
    http = config.http
    if (tls_certificate is None) != (tls_key is None) or (no_tls and tls_certificate):
        raise click.UsageError("use --tls-certificate and --tls-key together, and not with --no-tls")
    if no_tls or tls_certificate:
        http = replace(http, tls_certificate=str(tls_certificate or ""), tls_key=str(tls_key or ""))
    _check_networks(trusted_proxies, "--trusted-proxy")
    http = replace(
        http,
        trusted_proxies=list(trusted_proxies) or http.trusted_proxies,
        proxy_protocol=http.proxy_protocol if proxy_protocol is None else proxy_protocol,
    )
    if http.proxy_protocol and not http.trusted_proxies:
        raise click.UsageError(
            "--proxy-protocol needs --trusted-proxy: only a trusted proxy may supply a client's address"
        )
    if trusted_proxies and not (http.forwarded_headers or http.proxy_protocol or has_access_log):
        raise click.UsageError("--trusted-proxy has no effect without forwarded_headers = true in [http]")
    return replace(config, http=http)


def _default_state_dir() -> Path:
    """Return the `StateDirectory=` of the systemd unit, or else the user's directory for state."""
    of_user = Path(os.environ.get("XDG_STATE_HOME") or f"{os.environ.get('HOME', '')}/.local/state")
    return Path(_unit_state_dir() or of_user / "spare")


def _unit_state_dir() -> str:
    return os.environ.get("STATE_DIRECTORY", "").partition(":")[0]


def _deadline_s(config: Config, given_s: float | None) -> float:
    timeout_s = config.service.request_timeout_s
    if given_s is not None and given_s <= timeout_s:
        warning = f"--deadline-s is not above request_timeout_s = {timeout_s}: a slow request gets an unknown outcome"
        click.echo(f"warning: {warning}", err=True)
    return given_s or proxy_deadline_s(config)
