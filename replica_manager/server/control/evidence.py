"""The control methods `disputes` and `dispute`. Credentials are masked here, before anything leaves the server."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgspec

from exec_wrapper.adapters.stores.labels import describe_update
from replica_manager.core.execution.evidence import Kept
from replica_manager.core.manager import ManagerCore
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.evidence import MaskedEvidence, masked_evidence, masked_request_line
from replica_manager.server.control.status import outcome_of

TURN_S = 0.001
"""Masking works and sleeps in turns of this length. A thread that never sleeps would make the event loop wait for the
interpreter after each of its system calls."""
RESULTS_KEPT = 64


class Masker:
    """Masks one dispute at a time in a thread, which bounds the memory, and keeps the results for repeated reads."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "evidence")
        self._results: dict[tuple[object, ...], MaskedEvidence] = {}
        self._woke_s = 0.0

    async def mask(
        self, request: bytes | None, values: dict[bytes, tuple[bytes, bytes]], key: bytes, block: int
    ) -> MaskedEvidence:
        """Return `masked_evidence` for these arguments."""

        def work() -> MaskedEvidence:
            name = (hash(request), frozenset(values), key, block)
            if name not in self._results:
                self._results[name] = masked_evidence(request, values, key, block, self._pause, describe_update)
                if len(self._results) > RESULTS_KEPT:
                    del self._results[next(iter(self._results))]
            return self._results[name]

        return await asyncio.wrap_future(self._thread.submit(work))

    def _pause(self) -> None:
        if time.monotonic() - self._woke_s >= TURN_S:
            time.sleep(TURN_S)
            self._woke_s = time.monotonic()


_MASKER = Masker()


async def list_disputes(core: ManagerCore) -> list[dict[str, Any]]:
    """Return a summary of each dispute of which this server has evidence."""
    summaries = []
    for kept in list(core.voter.evidence.kept.values()):
        line = None if kept.request is None else masked_request_line(kept.request)
        summaries.append({**_summary(core, kept), "request_line": msgspec.to_builtins(line)})
        await asyncio.sleep(0)  # votes and requests go first
    return summaries


async def show_dispute(core: ManagerCore, parameters: dict[str, Any]) -> dict[str, Any]:
    """Return the summary and the masked evidence of dispute `sequence`, with block `block` of each text."""
    sequence, block = parameters.get("sequence"), parameters.get("block", 0)
    if not isinstance(sequence, int) or not isinstance(block, int) or not 0 <= block < 1 << 32:
        raise RequestRefused("bad_request", "dispute needs a sequence number, and a block index of at least 0")
    kept = core.voter.evidence.kept.get(sequence)
    if kept is None:
        raise RequestRefused("unknown_sequence", f"this server has no evidence of a dispute on sequence {sequence}")
    key = kept.record.seed  # the same on all servers, and no control method reveals it
    masked = await _MASKER.mask(kept.request, kept.values(), key, block)
    return {**_summary(core, kept), "evidence": msgspec.to_builtins(masked)}


def _summary(core: ManagerCore, kept: Kept) -> dict[str, Any]:
    record = kept.record
    return {
        "sequence": record.sequence,
        "timestamp_us": record.timestamp_us,
        "outcome": "skipped" if record.is_skipped else outcome_of(core, record),
        "request_bytes": record.payload_bytes,
        "stable_digest": None if record.stable_digest is None else record.stable_digest.hex(),
        "votes": {domain: digest.hex() for domain, digest in record.votes.items()},
    }
