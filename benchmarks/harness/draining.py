"""Makes a session last until the slowest replica is done.

A cell in mode `crash` replies as soon as one replica has executed a request. Its other replicas may fall behind, and
finish their share after the clients have stopped. That work belongs to the session's throughput and CPU time.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from benchmarks.harness.load.process import LoadProcess
from replica_manager.lab.cell import WAIT_TIMEOUT_S, NotInTime, own_domains, wait_for

POLL_S = 0.01


def are_replicas_done(statuses: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether every active replica has executed all requests that any server has delivered, and all reads."""
    delivered = max(status["delivered"] for status in statuses)
    active = [row for row in own_domains(statuses).values() if row["role"] == "active"]
    # Release 0.1.0 has no unordered reads, and does not report them.
    reads = sum(status.get("reads", {}).get("executing", 0) for status in statuses)
    if statuses[0].get("mode") in ("pbft", "rebft"):
        return all(row["cursor"] > delivered for row in active)
    return not reads and all(row.get("confirmed", delivered) >= delivered for row in active)


def run_until_done(load: LoadProcess, load_s: float, is_done: Callable[[], bool]) -> dict[str, Any]:
    """Start a waiting load that sends requests for `load_s`; return its document when `is_done`.

    `throughput_rps` is spread over the additional time that the slowest replica needed.

    Raises:
        LoadFailed: the load failed.
        NotInTime: a replica did not finish.
    """
    began_s = time.monotonic()
    load.begin(load_s)
    _await(is_done)
    drain_s = time.monotonic() - began_s - load_s
    document = load.run()
    _await(is_done)
    clients = document.get("settings", document)["clients"]
    return document | {"throughput_rps": sustained_rps(document["throughput_rps"], clients, load_s, drain_s)}


def sustained_rps(replies_per_s: float, clients: int, load_s: float, drain_s: float) -> float:
    """Return the throughput of the slowest replica, which was done `drain_s` after the last request was sent.

    Even without a backlog, each client may have one request in flight at the end. Their time is not a lag.
    """
    lag_s = max(0.0, drain_s - clients / replies_per_s) if replies_per_s else 0.0
    return round(replies_per_s * load_s / (load_s + lag_s), 3)


def _await(is_done: Callable[[], bool]) -> None:
    if not wait_for(is_done, WAIT_TIMEOUT_S, POLL_S):
        raise NotInTime(f"a replica was still executing requests {WAIT_TIMEOUT_S:.0f} s after the load had ended")
