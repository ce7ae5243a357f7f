"""The two PCRs of a server, and what a quote says about them.

*Position* says where the server is. It is extended with each view that the server makes a statement in, and with a
constant for each *era*. A slot's era is the number of its checkpoint interval in the epoch, from 1.

*Chain* says what the server has stated. It is extended with the digest of each *entry*, which is a list of statements.

Rules: `docs/internals/rules.md`, U1.
Source: Trusted Platform Module Library, Part 2: Structures, `TPMS_ATTEST` and `TPMS_QUOTE_INFO`.
"""

import struct
from collections.abc import Iterator
from functools import cached_property
from hashlib import sha256
from itertools import pairwise
from typing import Annotated, NamedTuple

from msgspec import Meta

from agreement.pbft.membership import Digest, Enrolment, Membership, Number, Value, digest_of

VIEWS_MAX = 1024
"""Every attestation lists the views since the enrolment. After this many, a server must be enrolled again."""
STATEMENTS_MAX = 32
ERA = sha256(b"era").digest()
STRIDE = 64
"""`Positions` remembers one value in this many."""
QUOTE_HEAD = bytes.fromhex("ff5443478018")
"""`TPM_GENERATED_VALUE` and `TPM_ST_ATTEST_QUOTE`. A restricted key signs no outside data that begins like this."""
QUOTE_MIDDLE = struct.Struct(">QIIBQIHB")
"""The clock, both counts, `safe`, the firmware version, the number of banks, the first bank, its bitmap's size."""
SHA256 = 0x000B


def extended(value: bytes, digest: bytes) -> bytes:
    """Return a PCR's value after an extension."""
    return sha256(value + digest).digest()


class Statement(Value, frozen=True):
    """A vote or a message about a view, as `certificates.statement` describes it."""

    kind: Number
    view: Number
    slot: Number
    digest: Digest


Statements = Annotated[tuple[Statement, ...], Meta(max_length=STATEMENTS_MAX)]


def entry_digest(membership: Membership, statements: Statements) -> bytes:
    """Return what Chain is extended with. It is valid for one cell and epoch."""
    return digest_of((membership.cell_id, membership.epoch, statements))


class Path(Value, frozen=True, dict=True):
    """The extensions of Position since the enrolment."""

    length: Number = 0
    views: Annotated[tuple[tuple[Number, Number, Number], ...], Meta(max_length=VIEWS_MAX)] = ()
    """The index, epoch and view of each extension that is not an era."""

    @property
    def is_ascending(self) -> bool:
        """Whether the path never returns to a view."""
        steps = pairwise((*self.views, (self.length, 2**63, 0)))
        return all(earlier[0] < later[0] and earlier[1:] < later[1:] for earlier, later in steps)

    @property
    def view(self) -> tuple[int, int]:
        """The last epoch and view; -1 for both if there is none."""
        return self.views[-1][1:] if self.views else (-1, -1)

    @cached_property
    def era(self) -> int:
        """The number of eras in the last epoch."""
        epoch = self.view[0]
        indexes = [index for index, of_epoch, _ in self.views if of_epoch == epoch]
        return self.length - indexes[0] - len(indexes) if indexes else 0

    def with_view(self, epoch: int, view: int) -> Path:
        """Return the path after entering a view."""
        return Path(self.length + 1, (*self.views, (self.length, epoch, view)))

    def with_eras(self, count: int) -> Path:
        """Return the path after further eras."""
        return Path(self.length + count, self.views)

    def part(self, start: int, end: int) -> Path:
        """Return the extensions from index `start` up to, but excluding, `end`."""
        views = [(index - start, epoch, view) for index, epoch, view in self.views if start <= index < end]
        return Path(end - start, tuple(views))

    def digests(self, start: int = 0) -> Iterator[bytes]:
        """Yield what Position is extended with, from this index on."""
        views = {index: digest_of((epoch, view)) for index, epoch, view in self.views if index >= start}
        return (views.get(index, ERA) for index in range(start, self.length))


class Positions:
    """Checks the paths of one enrolment, without hashing the same extensions again and again."""

    def __init__(self, start: bytes) -> None:
        self._longest = Path()
        self._values = bytearray(start)
        """The value after every `STRIDE` extensions of `_longest`."""

    def leads_to(self, path: Path, quoted: bytes, chain: bytes) -> bool:
        """Return whether `quoted` is the digest of Position after an ascending path, and of `chain`."""
        shared = min(path.length, self._longest.length)
        # A PCR has one history in a boot, so of two genuine paths, one begins with the other.
        if path.views != self._longest.views and path.part(0, shared) != self._longest.part(0, shared):
            return False
        index = shared // STRIDE
        value, values = bytes(self._values[32 * index : 32 * index + 32]), bytearray()
        for count, digest in enumerate(path.digests(index * STRIDE), 1):
            value = sha256(value + digest).digest()
            if count % STRIDE == 0:
                values += value
        if sha256(value + chain).digest() != quoted:
            return False
        if path.length > shared:
            self._longest = path
            self._values += values
        return True


class Quoted(NamedTuple):
    """What a quote says."""

    reset_count: int
    restart_count: int
    pcr_bits: int
    digest: bytes
    """The SHA-256 of the selected PCRs' values, in ascending order of their numbers."""

    def fits(self, enrolment: Enrolment) -> bool:
        """Return whether this is about the enrolled PCRs, in the enrolled boot."""
        bits = 1 << enrolment.position_pcr | 1 << enrolment.chain_pcr
        return self[:3] == (enrolment.reset_count, enrolment.restart_count, bits)


def read_quote(data: bytes) -> Quoted | None:
    """Decode a `TPMS_ATTEST`; None unless it is a quote of the SHA-256 bank alone."""
    offset = len(QUOTE_HEAD)
    for _ in ("qualifiedSigner", "extraData"):
        offset += 2 + int.from_bytes(data[offset : offset + 2])
    if not data.startswith(QUOTE_HEAD) or len(data) < offset + QUOTE_MIDDLE.size:
        return None
    _, reset_count, restart_count, _, _, bank_count, bank, size = QUOTE_MIDDLE.unpack_from(data, offset)
    rest = data[offset + QUOTE_MIDDLE.size :]
    if (bank_count, bank, rest[size : size + 2], len(rest)) != (1, SHA256, b"\0\x20", size + 34):
        return None
    return Quoted(reset_count, restart_count, int.from_bytes(rest[:size], "little"), rest[-32:])
