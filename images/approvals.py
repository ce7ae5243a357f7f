"""Decides from the operator's signed statements which images a server may boot. No I/O.

A statement approves or revokes one image for some or all servers of a cell. For each server, the newest statement about
an image applies. The statements of one key have consecutive serial numbers, so deleting a revocation leaves a gap, and
a ledger with a gap approves nothing. Deleting the newest statements leaves no gap and is not detected here.

An operator signs an image's manifest digest and the cell's name with Ed25519. The key is separate from the certificate
authority, because issuing certificates and choosing code are different duties. The newest approval wins, so building an
image changes nothing. Revocation affects only fresh domains; otherwise a revocation and a power cut would lose the
state. The signature is outside the manifest, so an image can be built without the key, and approved later or for one
server.

Source: SPARE §4.5.4.
"""

import re
from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Literal, NamedTuple

import msgspec

from images.approval_key import is_signed_by
from images.errors import ImageNotApproved
from images.input_limits import load_json
from images.manifest import DIGEST_CHARACTERS, Sha256, stored_image_name

STATEMENT_FORMAT = 1
APPROVAL_BYTES_MAX = 64 * 1024
SIGNATURE_LABEL = "ed25519 "
_FILE_NAME = re.compile(r"(.+)-\d{6,}-[0-9a-f]{8}\.approval")


class Statement(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An approval or a revocation, as the operator signs it."""

    format: int
    action: Literal["approve", "revoke"]
    service: str
    """The name of the cell. The statement is not valid for any other cell."""
    serial: int
    """Consecutive from 1, separately for each cell and key."""
    image_name: str
    manifest_digest: Sha256
    """Digest of the image's manifest, which contains the digests of all its files."""
    servers: tuple[int, ...] | None
    """The servers to which the statement applies, in ascending order; `None` means all."""
    at_us: int
    """The operator's clock, in microseconds since 1970-01-01 UTC. Only breaks ties between equal serial numbers."""
    key: Sha256
    """The public key in hexadecimal."""

    @property
    def image_id(self) -> str:
        """`NAME-DIGEST`."""
        return f"{self.image_name}-{self.manifest_digest[:DIGEST_CHARACTERS]}"

    def holds_for(self, server: int) -> bool:
        """Return whether the statement applies to `server`."""
        return self.servers is None or server in self.servers


class Rejected(NamedTuple):
    """A file that does not contain a valid signed statement, and the reason."""

    file_name: str
    reason: str


class Ledger(NamedTuple):
    """All statements about one cell that were signed with one key."""

    service: str
    statements: tuple[Statement, ...]
    """The statements with a valid signature, sorted by serial number."""
    rejected: tuple[Rejected, ...] = ()
    """Files that are malformed or were tampered with."""

    @property
    def missing(self) -> tuple[int, ...]:
        """The gaps in the serial numbers. Any missing statement might be a revocation."""
        present = {statement.serial for statement in self.statements}
        return tuple(number for number in range(1, max(present, default=0)) if number not in present)

    @property
    def next_serial(self) -> int:
        """The serial number of the next statement."""
        return max((statement.serial for statement in self.statements), default=0) + 1

    def newest_about(self, manifest_digest: str, server: int) -> Statement | None:
        """Return the newest statement about an image that applies to `server`, or `None` if there is none."""
        return max(self._about(manifest_digest, server), key=_order, default=None)

    def was_approved(self, manifest_digest: str, server: int) -> bool:
        """Return whether an image was ever approved for `server`, even if it has been revoked since."""
        return any(statement.action == "approve" for statement in self._about(manifest_digest, server))

    def approved(self, server: int, image_name: str = "") -> Sequence[Statement]:
        """Return the approvals in effect for `server`, newest first; with `image_name`, only those for that name."""
        return [
            statement
            for statement in sorted(self.statements, key=_order, reverse=True)
            if statement.action == "approve"
            and statement.holds_for(server)
            and stored_image_name(image_name) in ("", statement.image_name)
            and self.newest_about(statement.manifest_digest, server) == statement
        ]

    def _about(self, manifest_digest: str, server: int) -> Iterable[Statement]:
        for statement in self.statements:
            if statement.manifest_digest == manifest_digest and statement.holds_for(server):
                yield statement


def newest_approved(ledger: Ledger, server: int, image_name: str = "") -> Statement:
    """Return the most recent approval that is in effect for `server`; with `image_name`, the most recent for that name.

    Raises:
        ImageNotApproved: there is none, or a statement that might revoke it is missing or was tampered with.
    """
    require_complete(ledger)
    found = ledger.approved(server, image_name)
    if not found:
        which = f"image {image_name!r}" if image_name else "image"
        raise ImageNotApproved(
            f"No {which} is approved for server {server} of {ledger.service}.",
            f"Approve one: spare image approve {image_name or 'IMAGE'} --server {server}",
        )
    return found[0]


def require_approved(ledger: Ledger, manifest_digest: str, image_id: str, server: int) -> None:
    """Check that an image is currently approved for `server`.

    Raises:
        ImageNotApproved: it was never approved or was revoked, or a statement is missing or was tampered with.
    """
    require_complete(ledger)
    newest = ledger.newest_about(manifest_digest, server)
    if newest is not None and newest.action == "approve":
        return
    how = "is not approved" if newest is None else f"was revoked (serial {newest.serial})"
    raise ImageNotApproved(
        f"The image {image_id} {how} for server {server} of {ledger.service}.",
        f"Approve it: spare image approve {image_id} --server {server}",
    )


def require_once_approved(ledger: Ledger, manifest_digest: str, image_id: str, server: int) -> None:
    """Check that an image was approved for `server` at some time. Used when a domain restarts from its own disk.

    Revocations are ignored: otherwise a revocation followed by a power failure would leave no disk bootable, and the
    cell would lose its state. An approval does not cover what the guest has written to its disk in any case.

    Raises:
        ImageNotApproved: no signed statement approves the image.
    """
    if not ledger.was_approved(manifest_digest, server):
        raise ImageNotApproved(
            f"The image {image_id} was never approved for server {server} of {ledger.service}.",
            f"Approve it: spare image approve {image_id} --server {server}",
        )


def require_complete(ledger: Ledger) -> None:
    """Check that no statement is missing or invalid, because any such statement might be a revocation.

    Raises:
        ImageNotApproved: names the first missing or invalid statement.
    """
    hint = "Copy the whole `approvals` directory again from the machine where images are approved."
    if ledger.rejected:
        name, reason = ledger.rejected[0]
        raise ImageNotApproved(f"The approval {name} of {ledger.service} is invalid: {reason}.", hint)
    if ledger.missing:
        raise ImageNotApproved(f"Approval {ledger.missing[0]} of {ledger.service} is missing.", hint)


def encode_statement(statement: Statement) -> bytes:
    """Return the bytes that are signed."""
    return msgspec.json.encode(statement, order="sorted")


def encode_approval(encoded: bytes, signature: bytes) -> bytes:
    """Return the content of an approval file: one line with the statement and one with its signature."""
    return encoded + f"\n{SIGNATURE_LABEL}{signature.hex()}\n".encode()


def file_name_of(statement: Statement) -> str:
    """Return the file name of a statement. It includes a digest, so equal serial numbers do not collide."""
    digest = sha256(encode_statement(statement)).hexdigest()
    return f"{statement.service}-{statement.serial:06d}-{digest[:8]}.approval"


def ledger_of(service: str, key: str, files: Iterable[tuple[str, bytes]]) -> Ledger:
    """Build the ledger of a cell from approval files, ignoring statements for other keys and other cells.

    Args:
        service: the cell's name.
        key: the public key in hexadecimal.
        files: the name and the content of each file.
    """
    statements, rejected = list[Statement](), list[Rejected]()
    for name, content in files:
        found = _decode(name, content, key)
        if isinstance(found, Rejected):
            named = _FILE_NAME.fullmatch(name)
            if named is None or named[1] == service:
                rejected.append(found)
        elif found is not None and found.service == service:
            statements.append(found)
    return Ledger(service, tuple(sorted(statements, key=_order)), tuple(rejected))


def _decode(name: str, content: bytes, key: str) -> Statement | Rejected | None:
    encoded, _, rest = content.partition(b"\n")
    try:
        statement = load_json(encoded, Statement)
        label, hexadecimal = rest.decode()[: len(SIGNATURE_LABEL)], rest.decode()[len(SIGNATURE_LABEL) :]
        signature = bytes.fromhex(hexadecimal)
    except msgspec.DecodeError, ValueError:
        return Rejected(name, "it is not a signed statement")
    if statement.format != STATEMENT_FORMAT or label != SIGNATURE_LABEL or statement.serial < 1:
        return Rejected(name, "its format is not supported by this release")
    # Verify against the key that the statement itself names. That distinguishes a statement signed with an earlier key,
    # which is ignored, from a tampered one, which is reported.
    if not is_signed_by(statement.key, encoded, signature):
        return Rejected(name, "its signature does not match its content: it was tampered with")
    return statement if statement.key == key else None


def _order(statement: Statement) -> tuple[int, int, str]:
    return statement.serial, statement.at_us, statement.manifest_digest
