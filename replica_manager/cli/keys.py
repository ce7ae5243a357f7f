"""`spare keys init|migrate|issue|renew|show`, `spare keys operator|proxy add|list|revoke`, and `spare keys front`."""

from collections.abc import Sequence
from pathlib import Path
from secrets import token_hex

import click

from images.services.front_key import SEPARATOR, front_secrets
from images.services.schema import FRONT_KEY
from images.services.secrets import SECRETS_DIRECTORY_NAME, read_secret
from replica_manager.admin.connections import operator_file
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.pki import made, operators, proxies
from replica_manager.admin.pki.cell_keys import ensure_authorities, ensure_keys
from replica_manager.admin.pki.distribution import Delivery, expiry_in_use, renew_members, send_revocations
from replica_manager.admin.pki.errors import KeysError
from replica_manager.admin.pki.former_keys import note_present_keys, revoke_former_keys
from replica_manager.admin.pki.keys import renew as renew_files
from replica_manager.admin.pki.keys import show as read_certificates
from replica_manager.admin.pki.operators import renew_operator
from replica_manager.admin.pki.proxies import ensure_proxy_key, revoke_proxy_key
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option
from replica_manager.cli.output import console, inert, print_json, table
from replica_manager.cli.questions import confirm_plan
from replica_manager.cli.reconfigure import refresh
from replica_manager.config.key_files import HANDOVERS, OPERATORS, OPERATORS_AUTHORITY, PROXIES, member_name
from replica_manager.config.member_addresses import management_addresses
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import migrate_handovers
from replica_manager.system.durable_files import replace_file
lazy from replica_manager.admin.pki.signing_keys import ensure_membership

TIME_FORMAT = "%Y-%m-%d %H:%M UTC"
_ROTATION_STEPS = (
    "restart the proxy (on hosts: `spare deploy`), then build and roll out the image, and then run "
    "`spare keys front finish`"
)


@click.group()
def keys() -> None:
    """Manage the keys and certificates of members, operators and proxies.

    `spare deploy` creates the members' certificates and keeps them renewed.
    """


keys.add_command(refresh)


@keys.command()
@config_option
@click.pass_obj
def init(settings: Settings) -> int:
    """Create the certificate authorities and the first admin, if missing.

    With `pbft` and `rebft`, also create the first membership and the missing signing keys.
    """
    config = settings.load()
    made = ensure_authorities(config, key_directory(config))
    click.echo(
        f"authority of cell {config.cell.name} {'created' if made else 'already exists'}: {key_directory(config)}"
    )
    if fault_model(config.cell).has_membership:
        click.echo(f"cell id {ensure_membership(config, key_directory(config)).cell_id.hex()}")
    return ExitCode.OK


@keys.command()
@config_option
@click.pass_obj
def migrate(settings: Settings) -> int:
    """Create the file `handovers` in a key directory that lacks it.

    The Byzantine modes record each change of keys in that file, and do not start without it. If yours was lost,
    prefer a copy, because a new file does not know which keys have been replaced.
    """
    config = settings.load()
    if not fault_model(config.cell).has_membership:
        raise KeysError(f'a cell with mode = "{config.cell.mode}" has no handovers')
    directory = key_directory(config)
    is_new = migrate_handovers(directory)
    click.echo(f"{directory / HANDOVERS} {'created' if is_new else 'already exists'}")
    return ExitCode.OK


@keys.command()
@config_option
@click.option("--always", is_flag=True, help="Also replace certificates that are still valid, and their keys.")
@click.pass_obj
def issue(settings: Settings, always: bool) -> int:
    """Issue keys and certificates to members that need them.

    A member needs them if it is new, or if its certificate is missing, invalid or due for renewal. A lost key is an
    error: only --always replaces it. The former keys are revoked; on hosts, by the next `spare deploy`.
    """
    directory = key_directory(config := settings.load())
    if always:
        note_present_keys(config, directory)
    issued = ensure_keys(config, directory, always=always)
    click.echo(f"issued: {', '.join(issued) or 'nothing, all certificates are valid'}")
    if config.cell.kind == "one-machine":
        revoke_former_keys(directory, config.cell.name)
    elif always:
        click.echo("The former keys stay valid until `spare deploy` has installed the new ones.")
    return ExitCode.OK


@keys.command()
@config_option
@click.option("--always", is_flag=True, help="Also renew certificates that are not due.")
@click.option("--require-all", is_flag=True, help="Exit with 1 if a member was not reached.")
@click.pass_obj
def renew(settings: Settings, always: bool, require_all: bool) -> int:
    """Renew certificates that are due, here and on the members.

    Keys stay the same; `spare keys issue --always` replaces them. Also sends revocations.
    """
    config = settings.load()
    directory = key_directory(config)
    renewed = [member_name(member) for member in renew_files(directory, config.cell.name, always=always)]
    renewed += renew_operator(directory, config.cell.name)
    is_managed = config.cell.kind == "hosts" and (directory / OPERATORS_AUTHORITY).exists()
    deliveries = renew_members(config, always=always) if is_managed else []
    renewed += [member_name(one.member) for one in deliveries if one.is_renewed]
    click.echo(f"renewed: {', '.join(dict.fromkeys(renewed)) or 'nothing is due'}")
    code = _report_problems(deliveries)
    return code if require_all else ExitCode.OK


@keys.command()
@config_option
@output_option
@click.pass_obj
def show(settings: Settings, output: str) -> int:
    """Show the identity and expiry date of each certificate.

    On hosts, members renew their certificates, so IN USE may be later than the copy here.
    """
    config = settings.load()
    rows = {
        one.name: [one.identity, one.expires.strftime(TIME_FORMAT)] for one in read_certificates(key_directory(config))
    }
    answers = expiry_in_use(config) if config.cell.kind == "hosts" else {}
    in_use = {member_name(member): answer if isinstance(answer, str) else None for member, answer in answers.items()}
    for problem in dict.fromkeys(str(answer) for answer in answers.values() if not isinstance(answer, str)):
        click.echo(f"warning: {inert(problem)}", err=True)
    if output == "json":
        found = [{"name": name, "identity": identity, "expires": at} for name, (identity, at) in rows.items()]
        print_json({"certificates": found, "in_use": in_use})
    elif in_use:
        cells = [
            [name, *rows.get(name, (None, None)), (in_use[name] or "unknown") if name in in_use else None]
            for name in rows | in_use
        ]
        console().print(table(("NAME", "IDENTITY", "EXPIRES", "IN USE, EXPIRES"), cells, wide=("IDENTITY",)))
    else:
        console().print(table(("NAME", "IDENTITY", "EXPIRES"), [[name, *row] for name, row in rows.items()]))
    return ExitCode.OK


@keys.group()
def operator() -> None:
    """Manage who may run commands from other machines.

    Commands use keys/operator.pem, or the name or file in SPARE_OPERATOR.
    """


@operator.command("add")
@click.argument("name")
@click.option(
    "--role", type=click.Choice(["viewer", "admin"]), required=True, help="A viewer cannot change or export anything."
)
@click.option("--days", type=click.IntRange(1, 3650), default=365, show_default=True, help="Lifetime.")
@config_option
@click.pass_obj
def add_operator(settings: Settings, name: str, role: str, days: int) -> int:
    """Issue or renew an operator's certificate."""
    config = settings.load()
    if not management_addresses(config) and not (key_directory(config) / OPERATORS_AUTHORITY).exists():
        raise KeysError(
            f"no member accepts operators' certificates: set management_address for each member in {config.path.name}, "
            "run 'spare keys init', and restart the members"
        )
    added = operators.read_operator(
        operators.add_operator(key_directory(config), config.cell.name, name, role, days=days)
    )
    click.echo(f"{name} is {'an' if role == 'admin' else 'a'} {role} until {added.expires:%Y-%m-%d}: {added.file}")
    click.echo(
        f"The file contains a private key. {name} saves it as keys/operator.pem\nnext to a copy of the cell file."
    )
    return ExitCode.OK


@operator.command("list")
@config_option
@output_option
@click.pass_obj
def list_operators(settings: Settings, output: str) -> int:
    """List the operators."""
    directory = key_directory(settings.load())
    _warn_of_lost(directory / OPERATORS)
    rows = [
        (one.name, one.role, operators.state_of(one, directory), one.expires.strftime(TIME_FORMAT), one.key_id)
        for one in operators.list_operators(directory)
    ]
    fields = ("name", "role", "state", "expires", "key")
    if output == "json":
        print_json({"operators": [dict(zip(fields, row, strict=True)) for row in rows]})
    else:
        console().print(table([field.upper() for field in fields], rows, wide=("KEY",)))
    return ExitCode.OK


@operator.command("revoke")
@click.argument("name")
@config_option
@click.pass_obj
def revoke_operator(settings: Settings, name: str) -> int:
    """Revoke an operator's key on all members, and close its connections.

    The exit code is 1 if a member was not reached.
    """
    config = settings.load()
    operators.revoke_operator(key_directory(config), config.cell.name, name, in_use=operator_file(config))
    return _send_revocation(config, name)


@keys.group()
def proxy() -> None:
    """Manage the keys with which proxies encrypt their links to the servers (mode spare).

    `spare deploy` creates the keys of a cell's front.
    """


@proxy.command("add")
@click.argument("name")
@config_option
@click.pass_obj
def add_proxy(settings: Settings, name: str) -> int:
    """Issue or renew a proxy's certificate, for `spare proxy --link-key`."""
    config = settings.load()
    if fault_model(config.cell).has_membership:
        raise KeysError(f'with mode = "{config.cell.mode}", a proxy has the keys of a name in `clients` of [byzantine]')
    click.echo(f"the key of the proxy {name}: {ensure_proxy_key(key_directory(config), config.cell.name, name)}")
    click.echo("Copy the file to the proxy's host, and pass it to spare proxy with --link-key.")
    return ExitCode.OK


@proxy.command("list")
@config_option
@output_option
@click.pass_obj
def list_proxies(settings: Settings, output: str) -> int:
    """List the proxies that have a key."""
    directory = key_directory(settings.load())
    _warn_of_lost(directory / PROXIES)
    rows = [
        (one.name, operators.state_of(one, directory), one.expires.strftime(TIME_FORMAT), one.key_id)
        for one in proxies.list_proxies(directory)
    ]
    fields = ("name", "state", "expires", "key")
    if output == "json":
        print_json({"proxies": [dict(zip(fields, row, strict=True)) for row in rows]})
    else:
        console().print(table([field.upper() for field in fields], rows, wide=("KEY",)))
    return ExitCode.OK


@proxy.command("revoke")
@click.argument("name")
@config_option
@click.pass_obj
def revoke_proxy(settings: Settings, name: str) -> int:
    """Revoke a proxy's key on all members, which close its links within 5 s.

    The next `spare deploy` gives a front host a new key. The exit code is 1 if a member was not reached.
    """
    config = settings.load()
    revoke_proxy_key(key_directory(config), config.cell.name, name)
    return _send_revocation(config, name)


def _warn_of_lost(directory: Path) -> None:
    for file in made.lost_files(directory):
        click.echo(f"warning: {file.stem} is not listed, because {file} is missing; its key is not revoked", err=True)


def _send_revocation(config: Config, name: str) -> int:
    deliveries = send_revocations(config)
    reached = sum(not delivery.problem for delivery in deliveries)
    click.echo(f"revoked {name} on {reached} of {len(deliveries)} members")
    if 0 < reached < len(deliveries):
        click.echo("The others fetch the revocation from them as soon as they can.")
    elif not reached:
        click.echo("The key still works. Run this command again when a member can be reached.")
    return _report_problems(deliveries)


def _report_problems(deliveries: Sequence[Delivery]) -> int:
    problems = [delivery for delivery in deliveries if delivery.problem]
    for delivery in problems:
        click.echo(f"not updated: {delivery.member}: {inert(delivery.problem)}", err=True)
    return ExitCode.ERROR if problems else ExitCode.OK


@keys.group()
def front() -> None:
    """Replace secrets/front_key, with which the proxy of a PostgreSQL or NFS cell authenticates itself."""


@front.command("rotate")
@config_option
@click.pass_obj
def rotate_front_key(settings: Settings) -> int:
    """Create a new key, and keep the former one until `spare keys front finish`.

    The proxy signs with both meanwhile. The former key is useless once the cell runs a rebuilt image.
    """
    file, (current, *former) = _front_secrets(settings.load())
    if former:
        raise KeysError(f"{file} is already being replaced; {_ROTATION_STEPS}")
    replace_file(file, token_hex(32).encode() + SEPARATOR + current + b"\n")
    click.echo(f"{file} has a new key; {_ROTATION_STEPS}")
    return ExitCode.OK


@front.command("finish")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@config_option
@click.pass_obj
def finish_front_key(settings: Settings, yes: bool) -> int:
    """Delete the former key. Images from before the rotation then refuse the proxy."""
    file, (current, *former) = _front_secrets(settings.load())
    if not former:
        raise KeysError(f"{file} has no former key; begin with `spare keys front rotate`")
    confirm_plan(["delete the former key, which every image from before the rotation needs"], yes=yes, dry_run=False)
    replace_file(file, current + b"\n")
    click.echo(f"{file} has only the new key; the proxy stops using the former one at its next start")
    return ExitCode.OK


def _front_secrets(config: Config) -> tuple[Path, list[bytes]]:
    file = (config.path.with_name(SECRETS_DIRECTORY_NAME) / FRONT_KEY).resolve()
    try:
        return file, front_secrets(read_secret(file.parent, file.name, is_trimmed=True).encode())
    except OSError as error:
        raise KeysError(
            f"{file} cannot be read: {error.strerror}; run this in the site of a PostgreSQL or NFS cell"
        ) from error
