"""The options of `spare init` and `spare service new` that say where a new cell runs."""

from collections.abc import Callable
from typing import Any

import click

from replica_manager.cli.options import choice_option, number_option
lazy from replica_manager.deploy.errors import DeployError
lazy from replica_manager.deploy.hosts.cell_file import Host
lazy from replica_manager.deploy.hosts.new_cell import NewFront, Placement

DEPLOY_STEPS = ("spare deploy --dry-run", "spare deploy")
_OPTIONS = (
    click.option(
        "--hosts",
        metavar="[USER@]HOST,...",
        multiple=True,
        help="2f+1 hosts, or 3f+1 with pbft and rebft. In the mode spare, the last f get witnesses.  "
        "[default: this machine]",
    ),
    choice_option(
        "--mode",
        ["spare", "pbft", "rebft", "minbft", "reminbft"],
        default="spare",
        help="All but spare also tolerate a host that lies. minbft and reminbft need a TPM in each host.",
    ),
    click.option(
        "--expose-metrics", is_flag=True, help="Serve /metrics and /healthz to other machines, without a login."
    ),
    number_option("--slot", click.IntRange(0, 20), default=0, help="Cells on the same hosts need different slots."),
    click.option(
        "--domain",
        "domains",
        metavar="NAME,...",
        multiple=True,
        help="Serve the site over TLS under these DNS names, with certificates from Let's Encrypt.",
    ),
    click.option("--address", metavar="IP", default="", help="Unused address that moves between the front hosts."),
    click.option(
        "--front-hosts",
        metavar="[USER@]HOST,...",
        multiple=True,
        help="Hosts that accept clients; required unless the mode is spare.  [default: the servers' hosts]",
    ),
)


def placement_options[FunctionT: Callable[..., Any]](function: FunctionT) -> FunctionT:
    """Add the options that `read_placement` takes."""
    for option in reversed(_OPTIONS):
        function = option(function)
    return function


def read_placement(
    hosts: tuple[str, ...],
    expose_metrics: bool,
    mode: str,
    slot: int,
    domains: tuple[str, ...],
    address: str,
    front_hosts: tuple[str, ...],
    service: str = "",
    nfs_allow: tuple[str, ...] = (),
) -> Placement:
    """Check that the options fit together, and parse them."""
    words = " ".join(hosts).replace(",", " ").split()
    if hosts and not words:
        raise DeployError("--hosts names no host", "omit the option for a cell on this machine")
    if expose_metrics and not hosts:
        raise click.UsageError("--expose-metrics needs --hosts")
    if slot and not hosts:
        raise click.UsageError("--slot needs --hosts")
    has_front = bool(domains or (service == "nfs" and (address or front_hosts)))
    _check_nfs_allow(nfs_allow, has_nfs_front=service == "nfs" and has_front)
    if has_front and not hosts:
        raise click.UsageError(f"{'--domain' if domains else 'a front'} needs --hosts")
    if (address or front_hosts) and not has_front:
        raise click.UsageError("--address and --front-hosts need --domain")
    fronts = [Host.parse(word) for word in " ".join(front_hosts).replace(",", " ").split()]
    if has_front and mode != "spare" and not fronts:
        raise click.UsageError(f"--mode {mode} needs --front-hosts: two hosts that run no server")
    names = [name.strip().lower().removesuffix(".") for given in domains for name in given.split(",")]
    front = NewFront(names, address, fronts, nfs_allow) if has_front else None
    return Placement([Host.parse(word) for word in words], expose_metrics, mode, slot, front)


def announce_front(front: NewFront | None) -> None:
    """Say what the operator must know before the front is deployed."""
    if front and front.domains:
        target = front.address or "the front hosts, or to your load balancer"
        click.echo(f"\nPoint the DNS records of {', '.join(front.domains)} to {target}.")
    if front and not front.nfs_allow:
        click.echo("Deploying accepts the terms of service of Let's Encrypt; see [front] in the cell file.")


def _check_nfs_allow(networks: tuple[str, ...], *, has_nfs_front: bool) -> None:
    if networks and not has_nfs_front:
        raise click.UsageError("--nfs-allow needs --service nfs and --address")
    if has_nfs_front and not networks:
        raise click.UsageError("an NFS client can act as any user: name the networks that you trust with --nfs-allow")
