"""The control methods `disputes` and `dispute`. Credentials are masked here, before anything leaves the server."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgspec

from replica_manager.core.execution.evidence import Kept
from replica_manager.core.manager import ManagerCore
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.evidence import masked_evidence, masked_request_line
from replica_manager.server.control.status import outcome_of

_MASKING = ThreadPoolExecutor(1, "evidence")
"""One dispute is masked at a time, which bounds the memory and leaves the event loop most of the interpreter."""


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
    masked = await asyncio.wrap_future(_MASKING.submit(masked_evidence, kept.request, kept.values(), key, block))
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
