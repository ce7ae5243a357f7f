"""`spare image keygen|approve|revoke|history`."""

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.image_roll import show_roll_outs
from replica_manager.cli.options import Settings, config_option, output_option, require_servers
from replica_manager.cli.output import console, print_json, state_text, table, time_text
lazy from images.approval_files import sign_statement
lazy from images.approval_key import make_key, read_key
lazy from images.approvals import Ledger, Statement
lazy from images.manifest import stored_image_name
lazy from replica_manager.admin.approvals import Copies, gather_approvals
lazy from replica_manager.admin.cell_view import look_at_servers, no_server_responds
lazy from replica_manager.admin.local_catalog import local_catalog
lazy from replica_manager.admin.trusted import roll_outs_of
lazy from replica_manager.config.schema import Config
lazy from replica_manager.protocol.control_errors import NoCertificate
lazy from replica_manager.protocol.status import RollOut

DEFAULT_KEY = "approval.key"

key_option = click.option(
    "--key",
    "key_file",
    type=click.Path(path_type=Path, dir_okay=False),
    envvar="SPARE_APPROVAL_KEY",
    help=f"Private approval key.  [default: {DEFAULT_KEY} next to the configuration file]",
)


def _statement_options[FunctionT: Callable[..., Any]](function: FunctionT) -> FunctionT:
    function = click.option(
        "-s", "--server", "servers", type=int, multiple=True, help="Apply only to this server. May be repeated."
    )(function)
    return output_option(config_option(key_option(function)))


@click.command()
@key_option
@config_option
@output_option
@click.pass_obj
def keygen(settings: Settings, key_file: Path | None, output: str) -> int:
    """Create the key pair for approving images.

    Keep the private key off the cell's machines if possible. Add the public key to the cell's configuration; its
    servers then boot only approved images.
    """
    path = _key_path(settings, key_file)
    key = make_key(path)
    if output == "json":
        print_json({"key_file": str(path), "public_key": key.public})
        return ExitCode.OK
    click.echo(f'[approval]\npublic_key = "{key.public}"')
    click.echo(f"the private key is in {path}; add these lines to the configuration", err=True)
    return ExitCode.OK


@click.command()
@click.argument("image")
@_statement_options
@click.pass_obj
def approve(settings: Settings, image: str, servers: tuple[int, ...], key_file: Path | None, output: str) -> int:
    """Approve an image for all or some servers.

    IMAGE is a name (meaning its newest image in the catalog), NAME-DIGEST or a digest. Its files are verified first.
    `spare image roll` deploys the most recently approved image, so approve an older image again to return to it.
    Running servers on other hosts receive the approval at once.
    """
    config = settings.load()
    catalog = local_catalog(config)
    if not catalog.directory.is_dir():
        raise click.UsageError(
            f"there is no catalog {catalog.directory}, and an approval vouches for files that were verified on this "
            "machine: build the image here, or run this command where it was built"
        )
    chosen = catalog.resolve(image, is_fault_injection_allowed=config.fault_injection)
    catalog.verify(chosen)
    return _sign_statement(settings, "approve", lambda _: (chosen.name, chosen.digest), servers, key_file, output)


@click.command()
@click.argument("image")
@_statement_options
@click.pass_obj
def revoke(settings: Settings, image: str, servers: tuple[int, ...], key_file: Path | None, output: str) -> int:
    """Revoke the approval of an image.

    IMAGE is NAME-DIGEST or a digest, and need not be in the catalog. Running domains are unaffected, but the servers no
    longer boot this image. A domain that fails cannot be replaced then, which also blocks a roll-out, so deploy another
    image with `spare image roll` first. The exit code is 3 if a server on another host did not receive the revocation.
    """
    return _sign_statement(settings, "revoke", lambda known: _approved_before(known, image), servers, key_file, output)


@click.command()
@config_option
@output_option
@click.pass_obj
def history(settings: Settings, output: str) -> int:
    """Show approvals, revocations and roll-outs.

    Lists the newest approvals first and marks the image that each server would roll out. The exit code is 1 if an
    approval record is missing or was tampered with; no image boots in that case.
    """
    config = settings.load()
    roll_outs = roll_outs_of(config)
    if not config.approval.public_key:
        if roll_outs is None:
            raise no_server_responds(config, look_at_servers(config).silent)
        return _show_history(output, {"service": config.cell.name, "approvals": [], "problems": []}, roll_outs)
    copies = _copies(config)
    ledger = copies.ledger
    for server, error in copies.unknown.items():
        click.echo(f"the approvals on server {server} are unknown: {error}", err=True)
    rows = [_row(config, ledger, statement) for statement in reversed(ledger.statements)]
    problems = [f"{one.file_name}: {one.reason}" for one in ledger.rejected]
    problems += [f"approval {serial} is missing; it may be a revocation" for serial in ledger.missing]
    problems += copies.differences()
    return _show_history(output, {"service": ledger.service, "approvals": rows, "problems": problems}, roll_outs)


def _show_history(output: str, document: dict[str, Any], roll_outs: Sequence[RollOut] | None) -> int:
    """Print approval statements and roll-outs. `roll_outs` is `None` if no server answers."""
    if output == "json":
        print_json({**document, "roll_outs": roll_outs and [roll_out.document for roll_out in roll_outs]})
    else:
        columns = ("SERIAL", "TIME", "ACTION", "IMAGE", "SERVERS", "STATE")
        cells = [
            [
                row["serial"],
                time_text(row["at_us"]),
                row["action"],
                row["image"],
                _servers_text(row["servers"]),
                _shown(row),
            ]
            for row in document["approvals"]
        ]
        if cells or not roll_outs:
            console().print(table(columns, cells, right=("SERIAL",), optional=("TIME",)))
        if roll_outs:
            show_roll_outs(roll_outs)
        for line in document["problems"]:
            click.echo(f"PROBLEM: {line}")
    return ExitCode.ERROR if document["problems"] else ExitCode.OK


def _sign_statement(
    settings: Settings,
    action: Literal["approve", "revoke"],
    find_image: Callable[[Ledger], tuple[str, str]],
    servers: tuple[int, ...],
    key_file: Path | None,
    output: str,
) -> int:
    """Sign and store one approval or revocation, and print it."""
    config = settings.load()
    require_servers(config, servers)
    copies = _copies(config)
    ledger = copies.ledger
    image = find_image(ledger)
    path = _key_path(settings, key_file)
    key = read_key(path)
    if key.public != config.approval.public_key:
        hint = f"its public key is {key.public}, but the configuration has {config.approval.public_key}"
        raise click.UsageError(f"{path} is not the key of this cell: {hint}")
    made, content = sign_statement(ledger, key, action, image, servers, time.time_ns() // 1000)
    missed = copies.spread(content)
    if output == "json":
        print_json({"approval": _document(made), "not_sent_to": sorted(missed)})
    else:
        verb = "approved" if action == "approve" else "revoked"
        click.echo(f"{made.image_id} {verb} for {_servers_text(made.servers)} of {made.service}, serial {made.serial}")
    return _report_missed(missed, is_urgent=action == "revoke" or bool(copies.remote))


def _report_missed(missed: Mapping[int, Exception], *, is_urgent: bool) -> int:
    """Name the servers that lack the statement. That is normal before a cell is deployed, and without a certificate."""
    for server, error in missed.items():
        click.echo(f"warning: not sent to server {server}: {error}", err=True)
    if missed:
        click.echo("hint: run this command again when it responds, or run `spare deploy`", err=True)
    has_failed = any(not isinstance(error, NoCertificate) for error in missed.values())
    return ExitCode.DEGRADED if is_urgent and has_failed else ExitCode.OK


def _approved_before(ledger: Ledger, image: str) -> tuple[str, str]:
    image_id = stored_image_name(image)
    found = {
        (one.image_name, one.manifest_digest)
        for one in ledger.statements
        if image_id == one.image_id or (len(image) >= 6 and one.manifest_digest.startswith(image))
    }
    if len(found) != 1:
        what = f"{image} matches {len(found)} images" if found else f"{image} was never approved for {ledger.service}"
        raise click.BadParameter(f"{what}; see `spare image history` for the full names", param_hint="IMAGE")
    return found.pop()


def _row(config: Config, ledger: Ledger, statement: Statement) -> dict[str, Any]:
    """Return a statement as a JSON document, with its current effect.

    It counts for a server if it is that server's latest statement on the image. Otherwise a later one has overtaken it.
    """
    own = [server.id for server in config.server if statement.holds_for(server.id)]
    counts = [number for number in own if ledger.newest_about(statement.manifest_digest, number) == statement]
    newest = [number for number in counts if statement in _newest(ledger, config, number)]
    if statement.action == "revoke":
        state = "revoked" if counts else "overtaken"
    elif not counts:
        state = "overtaken" if _is_approved_again(ledger, statement, own) else "revoked"
    else:
        state = "newest" if newest else "approved"
    return {**_document(statement), "state": state, "newest_for": newest, "counts_for": counts}


def _newest(ledger: Ledger, config: Config, server: int) -> list[Statement]:
    """Return the approvals of the images that a roll-out would deploy to `server`: at most one per configured image.

    If the configuration has an image name, that is the newest approval for the name.
    """
    newest = []
    for wanted in map(stored_image_name, next(one.images or ("",) for one in config.server if one.id == server)):
        is_name = any(one.image_name == wanted for one in ledger.statements)
        approved = ledger.approved(server, wanted if is_name else "")
        if not is_name:
            approved = [one for one in approved if wanted in (one.image_id, one.manifest_digest[: len(wanted)])]
        if approved:
            newest.append(approved[0])
    return newest


def _is_approved_again(ledger: Ledger, statement: Statement, servers: list[int]) -> bool:
    newest = [ledger.newest_about(statement.manifest_digest, server) for server in servers]
    return any(one is not None and one.action == "approve" for one in newest)


def _document(statement: Statement) -> dict[str, Any]:
    return {
        "serial": statement.serial,
        "at_us": statement.at_us,
        "action": statement.action,
        "service": statement.service,
        "image": statement.image_id,
        "manifest_digest": statement.manifest_digest,
        "servers": None if statement.servers is None else list(statement.servers),
    }


def _shown(row: dict[str, Any]) -> Any:
    return state_text(f"newest for {_servers_text(row['newest_for'])}" if row["newest_for"] else row["state"])


def _servers_text(servers: Any) -> str:
    if servers is None:
        return "all servers"
    return ("server " if len(servers) == 1 else "servers ") + ", ".join(map(str, servers))


def _copies(config: Config) -> Copies:
    if not config.approval.public_key:
        raise click.UsageError(
            "this cell boots images without approval: run spare image keygen and add the public key to "
            "[approval] in the configuration"
        )
    return gather_approvals(config)


def _key_path(settings: Settings, key_file: Path | None) -> Path:
    return key_file if key_file is not None else settings.path.absolute().parent / DEFAULT_KEY
