"""Stores approvals in the catalog's `approvals` directory: one file per signed statement, never modified."""

from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from images.approval_key import ApprovalKey
from images.approvals import (
    APPROVAL_BYTES_MAX,
    STATEMENT_FORMAT,
    Ledger,
    Statement,
    encode_approval,
    encode_statement,
    file_name_of,
    ledger_of,
    newest_approved,
    require_approved,
    require_complete,
)
from images.catalog import Catalog, Image
from images.errors import ImageNotApproved, ImageUnknown
from images.manifest import stored_image_name
from replica_manager.system.durable_files import replace_file

APPROVALS = "approvals"
SUFFIX = ".approval"


def read_ledger(catalog: Catalog, service: str, key: str) -> Ledger:
    """Return the catalog's statements about `service` that were signed with the public key `key`.

    Raises:
        ImageNotApproved: the directory or one of its files cannot be read. It might contain a revocation.
    """
    return ledger_of(service, key, read_files(catalog))


def read_files(catalog: Catalog) -> list[tuple[str, bytes]]:
    """Return the name and content of each approval file. Raises like `read_ledger`."""
    directory = catalog.directory / APPROVALS
    try:
        paths = sorted(directory.glob(f"*{SUFFIX}"))
        return [(path.name, _content(path)) for path in paths if not path.name.startswith(".")]
    except OSError as error:
        raise ImageNotApproved(f"{error.filename} cannot be read: {error.strerror}.") from error


def sign_statement(
    ledger: Ledger,
    key: ApprovalKey,
    action: Literal["approve", "revoke"],
    image: tuple[str, str],
    servers: Sequence[int],
    at_us: int,
) -> tuple[Statement, bytes]:
    """Sign a statement with the next serial number. Return it, and the content of its file for `store_signed`.

    Args:
        ledger: the result of `read_ledger`.
        image: the image's name and the digest of its manifest.
        servers: the servers to which the statement applies; empty means all.
        at_us: the wall-clock time, in microseconds since 1970.

    Raises:
        ImageNotApproved: a statement is missing or invalid, so the next serial number might already be in use.
    """
    require_complete(ledger)
    name, digest = image
    chosen = tuple(sorted(set(servers))) or None
    statement = Statement(
        STATEMENT_FORMAT, action, ledger.service, ledger.next_serial, name, digest, chosen, at_us, key.public
    )
    encoded = encode_statement(statement)
    return statement, encode_approval(encoded, key.sign(encoded))


def store_signed(catalog: Catalog, service: str, key: str, content: bytes) -> str:
    """Write the approval file `content` to the catalog, and return its name.

    Raises:
        ImageNotApproved: it is not a statement about `service` that was signed with the public key `key`.
        OSError: the file cannot be written.
    """
    statements = ledger_of(service, key, [("", content)]).statements
    if not statements:
        raise ImageNotApproved(f"The statement is not signed with the approval key of {service}.")
    name = file_name_of(statements[0])
    (catalog.directory / APPROVALS).mkdir(parents=True, exist_ok=True)
    replace_file(catalog.directory / APPROVALS / name, content, 0o644)
    return name


def approved_image(
    catalog: Catalog, wanted: str, ledger: Ledger, server: int, *, is_fault_injection_allowed: bool = False
) -> Image:
    """Find an image that is approved for a server.

    Args:
        wanted: a name, which selects its most recently approved image; or `NAME-DIGEST` or a digest.
        server: the id of the server that will boot the image.

    Raises:
        ImageNotApproved: the image is not approved for this server.
        ImageUnknown: the image is not in the catalog.
        ImageRefused: the image is fault-injecting and that is not allowed.
    """
    wanted = stored_image_name(wanted)
    is_name = any(statement.image_name == wanted for statement in ledger.statements)
    if is_name or any(image.name == wanted for image in catalog.list()):
        newest = newest_approved(ledger, server, wanted)
        # Look it up by digest only. Anyone can put any name in a manifest, even one that equals an approved digest.
        if not any(image.digest == newest.manifest_digest for image in catalog.list()):
            raise ImageUnknown(
                f"{newest.image_id}, approved for server {server} with serial {newest.serial}, is not in the catalog"
                f" {catalog.directory}.",
                "Copy its directory from the machine where it was built.",
            )
        return catalog.resolve(newest.manifest_digest, is_fault_injection_allowed=is_fault_injection_allowed)
    image = catalog.resolve(wanted, is_fault_injection_allowed=is_fault_injection_allowed)
    require_approved(ledger, image.digest, image.image_id, server)
    return image


def _content(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(APPROVAL_BYTES_MAX)
