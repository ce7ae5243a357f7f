"""A real cell of child processes under a fixed number of requests, one at a time: what its own counters say.

Only figures that do not depend on how fast the machine is: a slow one sends more heartbeats and reports per request,
so syncs and bytes are told per agreed entry, and messages are left to the simulator.
"""

from collections import Counter
from pathlib import Path

from benchmarks.harness.cell import MeasuredCell, MeasuredPlan, measured_cell
from benchmarks.harness.load.process import FRAMED, load_command, run_load

REQUESTS = 400
"""One client, ordered echoes of 128 bytes."""
SESSION_LIMIT_S = 120
"""A limit; the load ends when its requests are answered."""


def counted(directory: Path) -> dict[str, float]:
    """Run a cell in `directory`; return its figures."""
    with measured_cell(MeasuredPlan(directory, "spare", 1, orders_reads=True), lambda _: None) as cell:
        _load(cell, 20)
        before = _counters(cell)
        _load(cell, REQUESTS)
        spent = _counters(cell)
        spent.subtract(before)
    assert spent["answered"] == REQUESTS, f"{spent['answered']} of {REQUESTS} requests were answered"
    entries = spent["entries"] / 2  # both servers deliver each
    return {
        "cell_votes.null": round(spent["votes"] / REQUESTS, 4),
        "cell_syncs.null": round(spent["syncs"] / entries, 4),
        "cell_bytes.log": round(spent["log_bytes"] / entries, 2),
        "cell_refreshes.null": round(spent["refreshes"] / REQUESTS, 4),
    }


def _load(cell: MeasuredCell, requests: int) -> None:
    address = cell.addresses[cell.leader()]
    options = {"clients": 1, "warm_up_s": 0, "session_s": SESSION_LIMIT_S, "requests_max": requests}
    result = run_load(load_command(FRAMED, [address], **options))
    assert (result["requests_sent"], result["failed_requests"]) == (requests, 0), result


def _counters(cell: MeasuredCell) -> Counter[str]:
    """Sums over the servers."""
    return Counter({**cell.counters(), "refreshes": sum(status["refreshes"] for status in cell.statuses())})
