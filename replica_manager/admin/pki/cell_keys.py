"""All the keys of a cell: creates them from the cell file, and says which files each member's host needs."""

import datetime
import getpass
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from agreement.identifiers import MemberId
from replica_manager.admin.connections import members_of
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.pki import keys, made, operators
from replica_manager.admin.pki.certificates import AUTHORITY_DAYS, CLOCK_SKEW, key_id_of
from replica_manager.admin.pki.errors import KeysError
from replica_manager.admin.pki.keys import load_certificate
from replica_manager.config.key_files import (
    HANDOVERS,
    MEMBERSHIP,
    OPERATORS_AUTHORITY,
    REVOKED,
    limit_keys,
    member_files,
    member_name,
)
from replica_manager.config.member_addresses import management_addresses, member_hosts
from replica_manager.config.paths import SERVED_MARK, CellPaths
from replica_manager.config.schema import Config
from replica_manager.system.path_checks import complete_glob


def ensure_authorities(config: Config, directory: Path) -> bool:
    """Create the members' authority and, if the cell has management ports, that of the operators with a first admin.

    Return whether anything was missing.

    Raises:
        KeysError: a file cannot be read or written, or belongs to another cell.
    """
    is_new = keys.init(directory, config.cell.name)
    if management_addresses(config):
        is_new |= operators.init_operators(directory, config.cell.name, _user_name())
    return is_new


def ensure_keys(config: Config, directory: Path, *, always: bool = False) -> Sequence[str]:
    """Create the authorities and issue missing or due certificates. Return the members that got one.

    A member keeps its key unless that is revoked or `always` is set.

    Raises:
        KeysError: a key is lost, or as for `ensure_authorities`.
    """
    _require_keys_in_use(config, directory, always=always)
    ensure_authorities(config, directory)
    made.mark_all(directory)
    operators.restore_revocations(directory, config.cell.name)
    operators.renew_operator(directory, config.cell.name)
    return [member_name(member) for member in members_of(config) if _issue(config, directory, member, always=always)]


def _require_keys_in_use(config: Config, directory: Path, *, always: bool) -> None:
    """Notice the loss of keys that have left no trace in the key directory, if the cell's state is beside it."""
    paths = CellPaths.of(config)
    if directory != paths.keys or not (paths.state_dir / SERVED_MARK).exists():
        return
    if not (authority := directory / "authority.crt").exists():
        anew = "for new keys, move the directory away, and run 'spare keys init' and 'spare keys issue --always'"
        raise KeysError(f"{keys.lost(authority, 'the cell has served')}; {anew}")
    for member in () if always else members_of(config):
        files = member_files(directory, member)
        if paths.member_event_file(member).exists() and not (files.key.exists() or files.certificate.exists()):
            raise keys.lost_member_key(files, f"{member_name(member)} has run")


def replace_member_key(config: Config, directory: Path, member: MemberId) -> None:
    """Revoke the key of `member`, and with it every certificate that its former host has or renews. Issue a new key.

    Raises:
        KeysError: the member's certificate or an authority's key is missing.
    """
    former = load_certificate(member_files(directory, member).certificate)
    operators.revoke(directory, config.cell.name, key_id_of(former), member_name(member))
    _issue(config, directory, member, always=True)


def supersede_member_key(config: Config, directory: Path, member: MemberId) -> None:
    """Like `replace_member_key`, for a key that is replaced regularly; see `key_files.key_limits`."""
    file, addresses = member_files(directory, member).certificate, member_hosts(config, member)
    # The new certificate must start later than the former one, even if this machine's clock was set back.
    now = max(keys.utc_now(), load_certificate(file).not_valid_before_utc + CLOCK_SKEW + datetime.timedelta(seconds=1))
    keys.issue(directory, config.cell.name, member, addresses=addresses, now=now, days=AUTHORITY_DAYS, always=True)
    limit_keys(directory, {member_name(member): int(load_certificate(file).not_valid_before_utc.timestamp())})


def host_files(directory: Path, member: MemberId) -> list[Path]:
    """Return the files below `directory` that the host of `member` needs.

    Servers renew, so they get the authority's key. In a cell with a membership, a server may lie, and could use that
    key to pose as any other. It gets the membership instead. Its signing keys are not listed: it replaces them itself.
    """
    own = member_files(directory, member)
    has_membership = any((directory / name).exists() for name in (MEMBERSHIP, HANDOVERS))
    of_server = directory / (MEMBERSHIP if has_membership else "authority.key")
    further = [*([of_server] if member.is_server else []), *complete_glob(directory, f"{REVOKED}/*.pem")]
    further += [*complete_glob(directory, HANDOVERS), *complete_glob(directory, f"{REVOKED}/*.before-*")]
    return [own.authority, directory / OPERATORS_AUTHORITY, own.key, own.certificate, *further]


def _issue(config: Config, directory: Path, member: MemberId, *, always: bool) -> bool:
    # Servers that may lie do not get the authority's key, so they cannot renew. Their signing keys identify them.
    days = AUTHORITY_DAYS if fault_model(config.cell).liars_max else keys.MEMBER_DAYS
    addresses = member_hosts(config, member)
    return keys.issue(directory, config.cell.name, member, addresses=addresses, days=days, always=always)


def _user_name() -> str:
    with suppress(KeyError, OSError):
        if operators.NAME.fullmatch(name := getpass.getuser().lower()):
            return name
    return "admin"
