"""One channel in the record store: cuts its envelopes into blocks, and collects their signatures.

A block is *open* while it takes envelopes, and *sealed* once its signatures satisfy `BlockValidation`. Only envelopes
count against the quota, so a full store still cuts and seals what it has accepted.
"""

from collections.abc import Sequence
from dataclasses import astuple, dataclass
from hashlib import sha256
from typing import NamedTuple

from fabric_protos.common import common_pb2

from exec_wrapper.records import Rows
from images.fabric_orderer.blocks import Header, genesis_header
from images.fabric_orderer.configuration import CREATOR_BYTES_MAX, Configuration
from images.fabric_orderer.confirmations import CELL_ID_BYTES, PROXY_ID_BYTES, Confirmation, awaited, envelope_digest
from images.fabric_orderer.identities import Identity
from images.fabric_orderer.messages import (
    CONFIG,
    CONFIG_UPDATE,
    ORDERER_TRANSACTION,
    Envelope,
    Refused,
    Status,
    encode,
    open_envelope,
    parse_strictly,
    require_endorsed_actions,
)
from images.fabric_orderer.policies import is_satisfied
from images.fabric_orderer.requests import (
    ITEMS_MAX,
    NO_OPEN_BLOCK,
    Anchor,
    header_of,
    number_of,
    pack,
    pack_header,
    unpack,
)
from images.fabric_orderer.updates import check_config_envelope

Fields = list[bytes | int]
_HEAD, _BLOCK, _DATA, _CONFIRMATION = b"h", b"b", b"d", b"c"
CACHED_CONFIGURATIONS = 32
_configurations: dict[bytes, Configuration] = {}
"""By the hash of their envelopes, so no reply depends on what is cached."""


class Limits(NamedTuple):
    """Replies depend on these, so only tests may change them."""

    piece_bytes: int = 256 << 10
    """Of one row with a block's data."""
    page_bytes: int = 512 << 10
    """A reply takes no further piece once it is this large."""
    block_bytes: int = 7 << 20
    """Replaces a larger `PreferredMaxBytes`, because the domains and the proxies hold a whole block in memory."""
    unsealed_blocks: int = 4096
    """Bounds the signatures that may exceed the quota."""


@dataclass
class _Head:
    height: int = 0
    """The number of the open block."""
    sealed: int = 0
    """All blocks below this number are sealed."""
    last_config: int = 0
    open_count: int = 0
    open_size: int = 0
    """As `Envelope.size` counts."""
    open_bytes: int = 0
    opened_us: int = 0


class _Block(NamedTuple):
    header: Header
    size: int
    """Of its encoded data."""
    governing: int
    """The number of the configuration block under which it is signed."""
    is_sealed: bool
    signatures: list[bytes]


def require_transaction(configuration: Configuration, envelope: Envelope) -> None:
    """Raise `Refused` for an envelope that would make peers refuse its block, or take it for a configuration."""
    if envelope.header.type in (CONFIG, CONFIG_UPDATE, ORDERER_TRANSACTION):
        raise Refused("an envelope of this type cannot be ordered")
    if not envelope.signature or envelope.header.channel_id != configuration.channel:
        raise Refused("the envelope is unsigned, or is for another channel")
    require_size(envelope, configuration.limits.absolute_max_bytes, "the channel's AbsoluteMaxBytes")
    require_endorsed_actions(envelope)


def require_size(envelope: Envelope, bytes_max: int, source: str) -> None:
    """Raise `Refused` if an envelope is too large."""
    if envelope.size > bytes_max:
        raise Refused(f"the envelope has {envelope.size} bytes, but {source} allows only {bytes_max}")


class Chain:
    """The operations of one request on one channel. After `Refused`, the caller must discard its changes."""

    def __init__(self, rows: Rows, channel_id: bytes, now_us: int, limits: Limits) -> None:
        self._rows, self._id, self._now_us, self._limits = rows, channel_id, now_us, limits
        self._head = _Head(*map(number_of, unpack(rows.get(_HEAD + channel_id) or b"")))

    def require(self, anchor: Anchor) -> None:
        """Raise `Refused` unless the chain has this block."""
        if not self._head.height:
            raise Refused("the cell has no such channel", Status.NOT_FOUND)
        if anchor.number >= self._head.height or self._block(anchor.number).header.hash() != anchor.hash:
            raise Refused(f"the cell has lost or replaced block {anchor.number}", Status.FORKED)

    # -- writes ------------------------------------------------------------------------------------------------

    def join(self, envelope: bytes) -> Fields:
        """Create the channel from the envelope of its genesis block, unless it exists."""
        if genesis_header(envelope).hash() != self._id:
            raise Refused("the genesis block is that of another channel")
        if not self._head.height:
            Configuration.of(open_envelope(envelope))
            self._add([envelope])
            self._cut()
            self._head.sealed = 1
            self._save()
        return []

    def append(self, last_config: bytes, *envelopes: bytes) -> Fields:
        """Add all envelopes or none. Return the height and the number of sealed blocks."""
        configuration, head = self._current(last_config), self._head
        preferred = min(configuration.limits.preferred_max_bytes, self._limits.block_bytes)
        taken: list[bytes] = []
        for envelope in map(open_envelope, envelopes):
            require_transaction(configuration, envelope)
            if head.open_count and head.open_size + envelope.size > preferred:
                self._add(taken)
                self._cut()
            if not head.open_count:
                head.opened_us = self._now_us
            taken.append(envelope.encode())
            head.open_count, head.open_size = head.open_count + 1, head.open_size + envelope.size
            if head.open_count >= configuration.limits.max_message_count or head.open_size > preferred:
                self._add(taken)
                self._cut()
        self._add(taken)
        self._save()
        return [head.height, head.sealed]

    def cut(self, number: bytes) -> Fields:
        """Cut this block if it is open and has waited for `BatchTimeout`."""
        if number_of(number) == self._head.height and self._wait_us() == 0:
            self._cut()
            self._save()
        return []

    def configure(self, last_config: bytes, encoded: bytes) -> Fields:
        """Store a `CONFIG` envelope as a block of its own."""
        envelope = open_envelope(encoded)
        check_config_envelope(self._current(last_config), envelope)
        if self._head.open_count:
            self._cut()
        self._add([envelope.encode()])
        self._cut(is_config=True)
        self._save()
        return []

    def sign(self, signature_header: bytes, *pairs: bytes) -> Fields:
        """Store one signer's signatures, each after its block's number. A sealed block never changes."""
        creator = parse_strictly(common_pb2.SignatureHeader, signature_header).creator
        if len(pairs) % 2 or len(signature_header) > 2 * CREATOR_BYTES_MAX:
            raise Refused("the request is malformed")
        for number, signature in zip(map(number_of, pairs[::2]), pairs[1::2], strict=True):
            block = self._block(number)
            if block.is_sealed or not self._lacks(block, creator):
                continue
            configuration = self._configuration(block.governing)
            configuration.signer(creator, block.header.signed_bytes(signature_header), signature)
            signed = common_pb2.MetadataSignature(signature_header=signature_header, signature=signature)
            block.signatures.append(encode(signed))
            signers = [(one.msp_id, one.roles) for one in self._signers(block)]
            self._put_block(block._replace(is_sealed=is_satisfied(configuration.block_policy, signers)))
        head, former = self._head, self._head.sealed
        while head.sealed < head.height and self._block(head.sealed).is_sealed:
            head.sealed += 1
        if head.sealed != former:
            self._save()
        return []

    def confirm(
        self, cell_id: bytes, has_moved: bytes, proxy_id: bytes, replaced_id: bytes, creator: bytes, signature: bytes
    ) -> Fields:
        """Store a confirmation, if it is signed and the organization has no other proxy.

        Return the height, the open block's digests, the id of that other proxy or nothing, and who is awaited.
        """
        if (len(cell_id), len(proxy_id)) != (CELL_ID_BYTES, PROXY_ID_BYTES):
            raise Refused("the request is malformed")
        head, own, rival_id = self._head, Confirmation(cell_id, any(has_moved), proxy_id, replaced_id), b""
        configuration = self._configuration(head.last_config)
        keys = {name: self._key(_CONFIRMATION) + sha256(name.encode()).digest() for name in configuration.block_signers}
        if signature:
            signer = configuration.signer(creator, own.signed_bytes(self._id), signature)
            if signer.msp_id in keys and configuration.signs_blocks(signer):
                rival_id = self._put_confirmation(keys[signer.msp_id], own)
        given = {name: Confirmation.decode(row) for name, key in keys.items() if (row := self._rows.get(key))}
        names = awaited(configuration, own, given, is_new=head.height == 1 and not head.open_count)
        digests = b"".join(map(envelope_digest, unpack(self._data(head.height))))
        return [head.height, digests, rival_id, *map(str.encode, names)]

    def _put_confirmation(self, key: bytes, own: Confirmation) -> bytes:
        """Return the id of the proxy that keeps this one out, or nothing."""
        former = Confirmation.decode(self._rows.get(key) or own.encode())
        if former.proxy_id not in (own.proxy_id, own.replaced_id):
            return former.proxy_id
        has_moved = own.has_moved or (former.has_moved and former.cell_id == own.cell_id)
        self._rows.put(key, own._replace(has_moved=has_moved).encode(), is_exempt=True)
        return b""

    # -- reads -------------------------------------------------------------------------------------------------

    def status(self, creator: bytes) -> Fields:
        """Return `sealed`, the open block's time left, the last header, and those that `creator` should sign."""
        head = self._head
        waiting = map(self._block, range(head.sealed, min(head.height, head.sealed + ITEMS_MAX)))
        unsigned = [block.header for block in waiting if not block.is_sealed and self._lacks(block, creator)]
        return [head.sealed, self._wait_us(), *map(pack_header, [self._block(head.height - 1).header, *unsigned])]

    def block(self, number: bytes, offset: bytes) -> Fields:
        """Return a block's header, its data's size, whether it is sealed, a page from `offset`, and its signatures."""
        block = self._block(number_of(number))
        page = self._data(block.header.number, number_of(offset), self._limits.page_bytes)
        return [pack_header(block.header), block.size, block.is_sealed, page, *block.signatures]

    # -- rows --------------------------------------------------------------------------------------------------

    def _key(self, kind: bytes, *numbers: int) -> bytes:
        return b"".join([kind, self._id, *(number.to_bytes(8, "big") for number in numbers)])

    def _save(self) -> None:
        self._rows.put(self._key(_HEAD), pack(astuple(self._head)), is_exempt=True)

    def _block(self, number: int) -> _Block:
        if (row := self._rows.get(self._key(_BLOCK, number))) is None:
            raise Refused(f"the channel has no block {number}", Status.NOT_FOUND)
        header, size, governing, is_sealed, *signatures = unpack(row)
        return _Block(header_of(header), number_of(size), number_of(governing), any(is_sealed), signatures)

    def _put_block(self, block: _Block) -> None:
        row = pack([pack_header(block.header), block.size, block.governing, block.is_sealed, *block.signatures])
        self._rows.put(self._key(_BLOCK, block.header.number), row, is_exempt=True)

    def _data(self, number: int, offset: int = 0, bytes_max: float = float("inf")) -> bytes:
        data = bytearray()
        for _, piece in self._rows.scan(self._key(_DATA, number, offset), self._key(_DATA, number + 1)):
            data += piece
            if len(data) >= bytes_max:
                break
        return bytes(data)

    def _add(self, envelopes: list[bytes]) -> None:
        """Move the envelopes from the list to the open block."""
        head, data, step = self._head, pack(envelopes), self._limits.piece_bytes
        if data and head.height - head.sealed >= self._limits.unsealed_blocks:
            reason = f"{head.height - head.sealed} blocks lack signatures; too few orderer organizations are signing"
            raise Refused(reason, Status.SERVICE_UNAVAILABLE)
        for start in range(0, len(data), step):
            self._rows.put(self._key(_DATA, head.height, head.open_bytes + start), data[start : start + step])
        head.open_bytes += len(data)
        envelopes.clear()

    def _cut(self, *, is_config: bool = False) -> None:
        head, number, governing = self._head, self._head.height, self._head.last_config
        previous_hash = self._block(number - 1).header.hash() if number else b""
        data_hash = sha256(b"".join(unpack(self._data(number)))).digest()
        head.last_config = number if is_config else governing
        header = Header(number, previous_hash, data_hash, head.last_config)
        self._put_block(_Block(header, head.open_bytes, governing, number == 0, []))
        head.height += 1
        head.open_count = head.open_size = head.open_bytes = head.opened_us = 0

    def _wait_us(self) -> int:
        if not self._head.open_count:
            return NO_OPEN_BLOCK
        waited_us = self._now_us - self._head.opened_us
        timeout_us = self._configuration(self._head.last_config).timeout_us
        return timeout_us - waited_us if 0 <= waited_us < timeout_us else 0  # An operator may set the time back.

    # -- configurations ----------------------------------------------------------------------------------------

    def _current(self, last_config: bytes) -> Configuration:
        if number_of(last_config) != self._head.last_config:
            raise Refused("the channel has a newer configuration", Status.OUTDATED)
        return self._configuration(self._head.last_config)

    def _configuration(self, number: int) -> Configuration:
        key = self._block(number).header.data_hash
        found = _configurations.pop(key, None) or Configuration.of(open_envelope(unpack(self._data(number))[0]))
        _configurations[key] = found
        if len(_configurations) > CACHED_CONFIGURATIONS:
            del _configurations[next(iter(_configurations))]
        return found

    def _signers(self, block: _Block) -> Sequence[Identity]:
        headers = (common_pb2.MetadataSignature.FromString(one).signature_header for one in block.signatures)
        identity = self._configuration(block.governing).identity
        return [identity(common_pb2.SignatureHeader.FromString(header).creator) for header in headers]

    def _lacks(self, block: _Block, creator: bytes) -> bool:
        """Return whether this identity may sign the block, and its organization has not done so."""
        configuration = self._configuration(block.governing)
        try:
            identity = configuration.identity(creator)
        except Refused:
            return False
        return configuration.signs_blocks(identity) and all(
            one.msp_id != identity.msp_id for one in self._signers(block)
        )
