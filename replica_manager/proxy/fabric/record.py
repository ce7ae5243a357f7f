"""What a proxy has signed and accepted in a channel, on its own disk."""

import contextlib
import os
import re
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from images.fabric_orderer.blocks import Header, genesis_header
from images.fabric_orderer.confirmations import PROXY_ID_BYTES
from images.fabric_orderer.requests import Anchor
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.proxy.fabric.files import Genesis, read_file
from replica_manager.system.durable_files import replace_file, sync_directory
from replica_manager.system.locks import locked

_BATCH = rb"([0-9]{1,19}) ([0-9]{1,19}) ((?:[0-9a-f]{16})+)\n"
_HEAD = rb"([0-9]{1,19}) ([0-9a-f]{64}) ([0-9a-f]{64})(?: ([0-9a-f]{64}))?\n"
_RECORD = re.compile(rb"%s(?:confirmed((?: [0-9a-f]{64})+)\n)?((?:%s)*)" % (_HEAD, _BATCH))
_IDS = re.compile(rb"([0-9a-f]{16})(?: ([0-9a-f]{16}))?")


class Batch(NamedTuple):
    """Accepted envelopes, and the range of blocks in which they are or will be."""

    first: int
    last: int
    digests: bytes


class LastBlock:
    """The newest block that this proxy has seen in a channel, and the envelopes that it has accepted beyond that.

    A block is on disk before the proxy signs it, and an envelope before the proxy answers `SUCCESS`.

    The file's name depends only on the channel's name, which is all that clients and peers ask for. A restore changes
    the cell, a renewal the certificate, and each run of `configtxgen` the genesis block.
    """

    def __init__(self, directory: Path, genesis: Genesis) -> None:
        """Lock and read the file. Raises `ProcessError`."""
        name, channel_id = genesis.configuration.channel, genesis_header(genesis.envelope).hash()
        self.path = directory / "fabric" / f"{name[:100]}.{sha256(name.encode()).hexdigest()[:16]}"
        self.anchor = Anchor(channel_id, 0, channel_id)
        self.cell_id = b""
        """The cell from which this proxy last served the channel; empty if it knows of none."""
        self.confirmed: list[bytes] = []
        """The cells that this proxy may have confirmed, the latest last."""
        self.batches: list[Batch] = []
        self._ids_path = self.path.with_name(f"{self.path.name}.proxy")
        """It stays if the operator deletes the record to accept a loss."""
        self._lock = contextlib.ExitStack()
        try:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            sync_directory(directory)
            self._lock.enter_context(locked(Path(f"{self.path}.lock"), mode=0o600, refusal=BlockingIOError))
        except OSError as error:
            reason = "another proxy uses it" if isinstance(error, BlockingIOError) else error.strerror
            raise ProcessError(
                f"{self.path} cannot be locked: {reason}", "give each proxy its own --state-dir"
            ) from error
        if os.path.lexists(self.path):
            self._read(name)
        self.proxy_id, self.rival_id = self._read_ids()
        """Its own, and that of the organization's other proxy, if one has kept this one out."""

    def _read_ids(self) -> tuple[bytes, bytes]:
        try:
            if not os.path.lexists(self._ids_path):
                replace_file(self._ids_path, os.urandom(PROXY_ID_BYTES).hex().encode())
        except OSError as error:
            raise ProcessError(f"{self._ids_path} cannot be written: {error.strerror}", "check its disk") from error
        if (found := _IDS.fullmatch(read_file(self._ids_path))) is None:
            raise ProcessError(f"{self._ids_path} is damaged", "remove it, and follow the proxy's log")
        return _unhex(found[1]), _unhex(found[2] or b"")

    def _read(self, name: str) -> None:
        if (found := _RECORD.fullmatch(read_file(self.path))) is None:
            hint = "remove it, unless the cell was restored; see docs/serve/fabric.md#restore"
            raise ProcessError(f"{self.path} is damaged", hint)
        number, batches = int(found[1]), re.findall(_BATCH, found[6])
        if _unhex(found[3]) == self.anchor.channel_id:
            self.anchor = Anchor(self.anchor.channel_id, number, _unhex(found[2]))
            self.cell_id = _unhex(found[4] or b"")
            self.confirmed = list(map(_unhex, (found[5] or b"").split()))
            self.batches = [Batch(int(first), int(last), _unhex(digests)) for first, last, digests in batches]
        elif number or batches:
            raise ProcessError(
                f"this proxy has served the channel {name} from another genesis block, and would fork it",
                f"name the block with which the peers have joined; if it is this one, delete {self.path}",
            )

    def yield_to(self, rival_id: bytes) -> None:
        """Record the organization's other proxy, because a restored cell may not know it. Raises `OSError`."""
        replace_file(self._ids_path, f"{self.proxy_id.hex()} {rival_id.hex()}".rstrip().encode())
        self.rival_id = rival_id

    def confirm(self, cell_id: bytes) -> None:
        """Record that the proxy leaves all other cells for this one. Raises `OSError`."""
        self._write(self.anchor, self.cell_id, [*(one for one in self.confirmed if one != cell_id), cell_id])

    def enter(self, cell_id: bytes) -> None:
        """Record the cell from which the proxy serves. Raises `OSError`."""
        self._write(self.anchor, cell_id, self.confirmed)

    def accept(self, batch: Batch) -> None:
        """Record envelopes that the cell has stored. Raises `OSError`."""
        self._write(self.anchor, self.cell_id, self.confirmed, batch)

    def advance(self, header: Header) -> None:
        """Record a successor of `anchor`. Raises `OSError`."""
        self._write(Anchor(self.anchor.channel_id, header.number, header.hash()), self.cell_id, self.confirmed)

    def _write(self, anchor: Anchor, cell_id: bytes, confirmed: list[bytes], *added: Batch) -> None:
        beyond = [batch for batch in (*self.batches, *added) if batch.last > anchor.number]
        head = f"{anchor.number} {anchor.hash.hex()} {anchor.channel_id.hex()} {cell_id.hex()}".rstrip()
        cells = [" ".join(["confirmed", *map(bytes.hex, confirmed)])] if confirmed else []
        lines = [head, *cells, *(f"{batch.first} {batch.last} {batch.digests.hex()}" for batch in beyond), ""]
        replace_file(self.path, "\n".join(lines).encode())
        self.anchor, self.cell_id, self.confirmed, self.batches = anchor, cell_id, confirmed, beyond

    def close(self) -> None:
        """Release the lock."""
        self._lock.close()


def _unhex(text: bytes) -> bytes:
    return bytes.fromhex(text.decode())
