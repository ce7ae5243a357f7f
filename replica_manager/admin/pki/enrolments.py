"""Checks what a TPM shows, and keeps the attestation keys of a cell with `minbft` or `reminbft`.

Safety rests on each attestation key being a TPM's, and nothing in a quote proves that: an intruder could show a key of
their own. A key is therefore taken only from a freshly installed host, before its server starts, and is kept in
`tpms/sN.json` of the key directory. A running server can only prove new counts and PCR values with that key.
"""

from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from pathlib import Path

import msgspec

from agreement.pbft.attested.pcrs import QUOTE_HEAD, read_quote
from agreement.pbft.membership import Enrolment, Membership, client_name_of
from replica_manager.byzantine.signing import ATTESTATION_KEY_BYTES, Ed25519Signer
from replica_manager.config.key_files import TPMS, mark_file
from replica_manager.config.signing_files import SigningFileError
from replica_manager.protocol.control_errors import ControlError, InvalidAnswer
from replica_manager.protocol.control_results import TpmProof
from replica_manager.system.durable_files import replace_file, sync_directory

NONCE_BYTES = 20
"""Every TPM accepts this many."""


def enrolment_of(server: int, proof: TpmProof, pcrs: Sequence[int], nonce: bytes) -> Enrolment:
    """Return what a proof shows, whoever's key it has. Raises `InvalidAnswer` unless its quote covers all of that."""
    quoted, key = read_quote(proof.quote), proof.key
    if quoted and len(key) == ATTESTATION_KEY_BYTES and Ed25519Signer().verify(key, proof.quote, proof.signature):
        found = Enrolment(key, pcrs[0], pcrs[1], quoted.reset_count, quoted.restart_count, proof.position)
        signer = proof.quote[len(QUOTE_HEAD) :]
        is_fresh = signer[2 + int.from_bytes(signer[:2]) :].startswith(len(nonce).to_bytes(2) + nonce)
        if is_fresh and quoted.fits(found) and quoted.digest == sha256(proof.position + proof.chain).digest():
            return found
    raise InvalidAnswer(f"the quote of server {server} does not verify")


def known_enrolment(
    directory: Path, membership: Membership, server: int, proof: TpmProof, pcrs: Sequence[int], nonce: bytes
) -> Enrolment:
    """Like `enrolment_of`, but the key must be the installed or the enrolled one.

    These differ during a replacement of the host, and if another workstation has made that replacement.
    """
    known = (installed(directory, [server]).get(server), membership.enrolments.get(server))
    if proof.key not in [enrolment.key for enrolment in known if enrolment]:
        replace = f"spare server replace {server} --host HOST"
        hint = f"check its `tpm`; if the TPM was cleared or exchanged, reinstall the host, and run `{replace}`"
        raise InvalidAnswer(f"server {server} shows another TPM than at the installation of its host", hint)
    return enrolment_of(server, proof, pcrs, nonce)


def installed_file(directory: Path, server: int) -> Path:
    """Return the file with what the server's TPM has shown on the freshly installed host."""
    return directory / TPMS / f"{client_name_of(server)}.json"


def installed(directory: Path, servers: Iterable[int]) -> dict[int, Enrolment]:
    """Return the content of those of these servers' files that exist. Raises `SigningFileError`."""
    found = {}
    for server in servers:
        file = installed_file(directory, server)
        try:
            found[server] = msgspec.json.decode(file.read_bytes(), type=Enrolment)
        except FileNotFoundError:
            continue
        except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
            raise SigningFileError(f"{file} cannot be read: {error}", "put it back from a backup") from error
    return found


def require_distinct(directory: Path, servers: Iterable[int], shown: Mapping[int, Enrolment]) -> None:
    """Raise `ControlError` if two of these servers would have one key once `shown` is installed.

    No membership can list both, so such a key would block every later enrolment.
    """
    owners: dict[bytes, int] = {}
    kept = installed(directory, set(servers) - shown.keys()) if shown else {}
    for server, enrolment in (*kept.items(), *shown.items()):
        if (other := owners.setdefault(enrolment.key, server)) != server:
            hint = f"give server {server} a TPM of its own; a cloned virtual machine needs a new one, not a copy"
            raise ControlError(f"servers {other} and {server} show the same TPM", hint)


def install(directory: Path, server: int, enrolment: Enrolment) -> None:
    """Trust this TPM from now on. Raises `SigningFileError`."""
    file = installed_file(directory, server)
    try:
        file.parent.mkdir(mode=0o700, exist_ok=True)
        sync_directory(directory)
        replace_file(file, msgspec.json.encode(enrolment) + b"\n")
        mark_file(file)
    except OSError as error:
        raise SigningFileError(f"{file} cannot be written: {error.strerror}") from error
