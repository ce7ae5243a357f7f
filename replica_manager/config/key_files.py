"""Certificate identities and key file paths of members.

This is all that a running member needs to know about keys. Only `admin.pki` can create them.
"""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from agreement.identifiers import MemberId
from replica_manager.system.certificate_fields import start_in
from replica_manager.system.durable_files import make_mark, replace_file, sync_directory

OPERATORS_AUTHORITY = "operator-authority.pem"
"""The file with the certificate of the authority that issues operators' certificates."""
DEFAULT_OPERATOR = "operator.pem"
OPERATORS = "operators"
"""The directory with one file per operator, below the key directory."""
PROXIES = "proxies"
"""The directory with one file per proxy of a cell with `mode = "spare"`, below the key directory."""
REVOKED = "revoked"
"""The directory with one revocation certificate per revoked key, named `<key id>.pem`; see also `key_limits`."""
TPMS = "tpms"
"""The directory with the attestation key of each server's TPM."""
MADE = ".made"
"""The directory with a *mark* for each file of the four above, under the same path. It outlasts their deletion."""
_LIMIT = re.compile(r"(server-[0-9]+)\.before-([0-9]+)")
MEMBERSHIP = "membership.json"
"""The first membership of a cell with `pbft` or `rebft`; see `signing_files`."""
HANDOVERS = "handovers"
"""The chain from that membership to the newest epoch that the operator has seen."""
MEMBER_SERVER_NAME = "member"
"""The TLS server name with which a client of the management port announces a member's certificate."""


@dataclass(frozen=True, slots=True)
class MemberFiles:
    """The files that a member needs to authenticate itself and verify its peers."""

    authority: Path
    certificate: Path
    key: Path


def member_name(member: MemberId) -> str:
    """Return `server-<number>` or `witness-<number>`, as used in file names, certificate subjects and identities."""
    return f"{'server' if member.is_server else 'witness'}-{member.number}"


def identity_uri(cell: str, member: MemberId) -> str:
    """Return the URI that identifies `member` in its certificate."""
    return f"spare://{cell}/{member_name(member)}"


def proxy_uri(cell: str, name: str) -> str:
    """Return the URI that identifies the proxy `name` in its certificate."""
    return f"spare://{cell}/proxy/{name}"


def member_files(directory: Path, member: MemberId) -> MemberFiles:
    """Return the paths of the files of `member` in a key directory. The files may not exist."""
    name = member_name(member)
    return MemberFiles(directory / "authority.crt", directory / f"{name}.crt", directory / f"{name}.key")


def mark_of(file: Path) -> Path:
    """Return the mark of a file in a subdirectory of the key directory."""
    return file.parent.parent / MADE / file.parent.name / file.name


def mark_file(file: Path, text: str = "") -> None:
    """Record that `file` exists, and keep `text` about it. Raises `OSError`."""
    if (mark := mark_of(file)).exists() and mark.read_text() == text:
        return
    for parent in (mark.parent.parent, mark.parent):
        parent.mkdir(mode=0o700, exist_ok=True)
        sync_directory(parent.parent)
    replace_file(mark, text.encode())


def mark_revocations(directory: Path) -> None:
    """Keep the present revocations in force even if their files are deleted. Raises `OSError`."""
    for name in _names_in(directory / REVOKED) - _names_in(directory / MADE / REVOKED):
        mark_file(directory / REVOKED / name)


def _names_in(directory: Path) -> set[str]:
    with suppress(FileNotFoundError):
        return {name for name in os.listdir(directory) if not name.startswith(".")}
    return set()


def _revocations(directory: Path) -> set[str]:
    return _names_in(directory / REVOKED) | _names_in(directory / MADE / REVOKED)


def revoked_keys(directory: Path) -> set[str]:
    """Return the ids of the revoked keys. A key's id is the first 32 hexadecimal digits of SHA-256 over its point."""
    return {name.removesuffix(".pem") for name in _revocations(directory) if name.endswith(".pem")}


def stored_revocations(directory: Path) -> set[str]:
    """Return those `revoked_keys` whose revocation is not lost, and so can be passed on."""
    return {name.removesuffix(".pem") for name in _names_in(directory / REVOKED) if name.endswith(".pem")}


def key_limits(directory: Path) -> dict[str, int]:
    """Return a Unix time for each server whose host was renewed. Its certificates that start earlier are revoked.

    One empty file per server holds that in its name. A revocation for each renewal would pile up without a bound.
    """
    found = filter(None, map(_LIMIT.fullmatch, _revocations(directory)))
    return dict(sorted((name[1], int(name[2])) for name in found))


def limit_keys(directory: Path, limits: Mapping[str, int]) -> None:
    """Raise the `key_limits` of these servers. None is ever lowered. Raises `OSError`."""
    revoked, present = directory / REVOKED, key_limits(directory)
    for name, start_s in limits.items():
        if start_s > present.get(name, 0) and _LIMIT.fullmatch(file := f"{name}.before-{start_s}"):
            revoked.mkdir(mode=0o700, exist_ok=True)
            make_mark(revoked / file)
            mark_file(revoked / file)
            for former in _revocations(directory) - {file}:
                if former.startswith(f"{name}.before-"):
                    (revoked / former).unlink(missing_ok=True)
                    mark_of(revoked / former).unlink(missing_ok=True)


def is_superseded(directory: Path, name: str, certificate: bytes) -> bool:
    """Return whether the DER certificate of the member `name` is from before the last renewal of its host."""
    limit_s = key_limits(directory).get(name)
    return limit_s is not None and start_in(certificate).timestamp() < limit_s
