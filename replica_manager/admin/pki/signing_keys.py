"""Creates the signing keys and the first membership of a cell with `pbft` or `rebft`; see `config.signing_files`."""

import secrets
from collections.abc import Mapping
from pathlib import Path

from cryptography import x509

from agreement.pbft.membership import FOLLOWER, OPERATOR, Client, Copied, Membership, Server, client_name_of
from replica_manager.admin.pki.certificates import AUTHORITY_DAYS, leaf_certificate
from replica_manager.admin.pki.keys import certificate_bytes, key_bytes, load_authority, new_key, utc_now, write_private
from replica_manager.byzantine import standby
from replica_manager.byzantine.configured import rules_of
from replica_manager.byzantine.signing import public_key_of
from replica_manager.config import signing_files
from replica_manager.config.byzantine_rules import weights_of
from replica_manager.config.key_files import HANDOVERS, MEMBERSHIP
from replica_manager.config.schema import Config
from replica_manager.records.standby_pair import clients_of, records_of
lazy from replica_manager.admin.pki.enrolments import installed


def create_key(directory: Path, name: str) -> bytes:
    """Give a server or client one more signing key, and return its public half."""
    secret = secrets.token_bytes(signing_files.SECRET_BYTES)
    key = public_key_of(secret)
    signing_files.write_secret(directory, name, key, secret)
    return key


def ensure_key(directory: Path, name: str) -> bytes:
    """Return a public key of `name`, creating one if it has none."""
    found = signing_files.read_secrets(directory, name)
    return public_key_of(found[0]) if found else create_key(directory, name)


def ensure_client_certificate(directory: Path, cell: str, name: str) -> None:
    """Issue the TLS certificate of a client if it has none. It needs no renewal: the membership decides who is heard.

    Raises:
        KeysError: the authority is missing, or the file cannot be written.
    """
    file = signing_files.client_certificate(directory, name)
    if not file.exists():
        key, (authority_key, authority) = new_key(), load_authority(directory, cell)
        names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"spare://{cell}/client-{name}")])
        issued = leaf_certificate(name, key.public_key(), names, authority_key, authority, utc_now(), AUTHORITY_DAYS)
        write_private(file, key_bytes(key) + certificate_bytes(issued))


def membership_of(config: Config, keys: Mapping[str, bytes], origin: bytes = b"") -> Membership:
    """Return the membership of epoch 0 that the file describes, given everyone's public key by name."""
    servers = tuple(Server(peer, keys[client_name_of(peer)], weight) for peer, weight in weights_of(config).items())
    clients = tuple(Client(name, keys[name]) for name in clients_of(config))
    origin = origin or secrets.token_bytes(32)
    return Membership(0, origin, config.cell.f, servers, clients, keys[OPERATOR], rules_of(config))


def _completed(config: Config, directory: Path, first: Membership) -> Membership:
    """Add the TPMs to the first membership, or its primary if `spare standby create` is making the cell a standby."""
    if config.cell.has_tpms:
        if objection := (first := first.with_enrolments(installed(directory, first.weights))).objection():
            raise signing_files.SigningFileError(f"the cell cannot begin, because {objection}")
        return first
    if (pair := records_of(config).followed) is None or pair.phase != "creating":
        return first
    key = ensure_key(directory, FOLLOWER)
    ensure_client_certificate(directory, config.cell.name, FOLLOWER)
    start = Copied(pair.position, pair.time_us, bytes.fromhex(pair.base.digest))
    return standby.as_standby(first, bytes.fromhex(pair.primary_id), start, key)


def ensure_membership(config: Config, directory: Path, *, is_new_cell: bool = False) -> Membership:
    """Return the first membership. Create it if there never was one, and give every client in the file its keys.

    Args:
        directory: the key directory, which has the authority.
        is_new_cell: replace a membership that a cell has used, or that differs from the file. Two cells must never
            share an id, or the votes of one would be valid in the other.

    Raises:
        KeysError, SigningFileError: a file is missing, or cannot be read or written.
    """
    clients, servers = [*clients_of(config), OPERATOR], [client_name_of(server.id) for server in config.server]
    traces = [*directory.glob(HANDOVERS), *directory.glob(str(signing_files.bootstrap_mark(Path(), "*")))]
    has_former = (directory / MEMBERSHIP).exists() or (bool(traces) and not is_new_cell)
    former = signing_files.read_membership(directory) if has_former else None
    is_kept = former is not None and not is_new_cell
    # A missing key of a member is not replaced: it is on the machine of that member.
    for name in clients:
        if former is None or not is_kept or name not in former.client_keys:
            ensure_key(directory, name)
            ensure_client_certificate(directory, config.cell.name, name)
    if former is not None and is_kept:
        signing_files.read_trust(directory, former)
        return former
    keys = {name: ensure_key(directory, name) for name in (*clients, *servers)}
    # A bootstrap mark shows that a cell has used the membership. An unused one is kept if it still matches the file.
    used = [mark for name in servers if (mark := signing_files.bootstrap_mark(directory, name)).exists()]
    if former is not None and not used:
        origin = former.origin if isinstance(former.origin, bytes) else former.origin.digest
        if former == _completed(config, directory, membership_of(config, keys, origin)):
            return former
    membership = _completed(config, directory, membership_of(config, keys))
    signing_files.write_membership(directory, membership)
    for mark in used:
        mark.unlink()
    return membership
