"""The control methods `disputes` and `dispute`, which return the evidence of disputed votes with credentials masked.

A viewer may call both methods, and must never receive a credential. The bytes therefore have to be masked before they
leave the server's host. But they come from clients and from faulty domains, so the server does not parse them itself.
It passes them to a child process, `admin.disputes.evidence`, which gives up its privileges before it reads them.
The server forwards the child's JSON without looking into it. If the child fails, the caller gets an error and no bytes.
"""

import asyncio
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgspec

from replica_manager.core.execution.evidence import Kept
from replica_manager.core.manager import ManagerCore
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_messages import (
    EXAMINED_BYTES_MAX,
    MASKING_TIMEOUT_S,
    RESPONSE_BYTES_MAX,
    DisputedResult,
    MaskDispute,
    MaskRequestLines,
)
from replica_manager.server.control.status import outcome_of
from replica_manager.system.system_calls import memfd_create

RESULTS_KEPT = 64
COMMAND = (sys.executable, "-P", "-m", "replica_manager.admin.disputes.evidence")


class Masker:
    """Runs the child processes, and keeps their results for repeated reads.

    One child at a time masks a dispute, which bounds the memory. A second one masks request lines, so that a list of
    disputes does not wait for a large reply.
    """

    def __init__(self) -> None:
        self._dispute_thread = ThreadPoolExecutor(1, "evidence")
        self._line_thread = ThreadPoolExecutor(1, "request-lines")
        self._results: dict[tuple[object, ...], dict[str, Any]] = {}
        self._lines: dict[int, str] = {}
        """The masked lines of the last list, by the hash of the request."""

    async def mask(
        self, request: bytes | None, values: dict[bytes, tuple[bytes, bytes]], key: bytes, block: int
    ) -> dict[str, Any]:
        """Return `admin.disputes.evidence.masked_evidence` for these arguments, as JSON values."""

        def work() -> dict[str, Any]:
            name = (hash(request), frozenset(values), key, block)
            if name not in self._results:
                results = {
                    digest: DisputedResult(_examined(reply), _examined(update), len(reply), len(update))
                    for digest, (reply, update) in values.items()
                }
                self._results[name] = _run_child(MaskDispute(request, results, key, block), dict[str, Any])
                if len(self._results) > RESULTS_KEPT:
                    del self._results[next(iter(self._results))]
            return self._results[name]

        return await asyncio.wrap_future(self._dispute_thread.submit(work))

    async def mask_lines(self, requests: list[bytes]) -> dict[int, str]:
        """Return the masked first line of each request in Base64, by the hash of the request."""

        def work() -> dict[int, str]:
            if new := {hash(request): request for request in requests if hash(request) not in self._lines}:
                self._lines |= _run_child(MaskRequestLines(new), dict[int, str])
            self._lines = {name: self._lines.get(name, "") for name in map(hash, requests)}
            return dict(self._lines)

        return await asyncio.wrap_future(self._line_thread.submit(work))


_MASKER = Masker()


async def list_disputes(core: ManagerCore) -> list[dict[str, Any]]:
    """Return a summary of each dispute of which this server has evidence."""
    disputes = [(kept.request, _summary(core, kept)) for kept in core.evidence.values()]
    lines = await _MASKER.mask_lines([request for request, _ in disputes if request is not None])
    return [
        {**summary, "request_line": None if request is None else lines[hash(request)]} for request, summary in disputes
    ]


async def show_dispute(core: ManagerCore, sequence: int, block: int = 0) -> dict[str, Any]:
    """Return the summary and the masked evidence of dispute `sequence`, with block `block` of each text."""
    kept = core.evidence.get(sequence)
    if kept is None:
        raise RequestRefused("unknown_sequence", f"this server has no evidence of a dispute on sequence {sequence}")
    key = kept.record.seed  # the same on all servers, and no control method reveals it
    masked = await _MASKER.mask(kept.request, kept.values(), key, block)
    return {**_summary(core, kept), "evidence": masked}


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


def _examined(value: bytes) -> memoryview:
    return memoryview(value)[:EXAMINED_BYTES_MAX]


def _run_child[Result](job: MaskDispute | MaskRequestLines, result_type: type[Result]) -> Result:
    """Run one child process to its end, and return its result. Blocks.

    Input and output are files in memory, so neither reaches a disk. The child's error output is dropped, because a
    traceback could quote a credential.

    Raises:
        RequestRefused: the child cannot be started, fails, or takes too long.
    """
    environment = {name: value for name, value in os.environ.items() if name.startswith(("PYTHON", "LD_"))}
    environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
    try:
        with open(memfd_create("evidence"), "r+b") as source, open(memfd_create("masked"), "r+b") as output:
            source.write(msgspec.msgpack.encode(job))
            source.seek(0)
            subprocess.run(
                COMMAND, stdin=source, stdout=output, stderr=subprocess.DEVNULL, env=environment, cwd="/",
                start_new_session=True, timeout=MASKING_TIMEOUT_S, check=True,
            )  # fmt: skip
            output.seek(0)
            return msgspec.json.decode(output.read(RESPONSE_BYTES_MAX), type=result_type)
    except subprocess.CalledProcessError as error:
        reason = f"exited with code {error.returncode}"
    except subprocess.TimeoutExpired:
        reason = f"took more than {MASKING_TIMEOUT_S} s"
    except OSError as error:
        reason = f"cannot be started: {error.strerror}"
    except ValueError, RecursionError:
        reason = "returned an invalid result"
    raise RequestRefused("failed", f"the evidence is not shown: the process that masks credentials {reason}")
