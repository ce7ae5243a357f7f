"""The targets of `spare bench recovery`, each with a sentence for the summary. Pure.

Times and rates have no targets for child processes, for which they are not meaningful. A ratio of two times has one.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

TARGET_RATIO = 0.85
TARGET_SLOWEST_MS = 2_000
TARGET_MANAGER_MIB = 250
TARGET_GROWTH = 11
"""A recovery of ten times the state may take this many times as long."""
TARGET_FRESH_MACHINE = 0.15
"""A fresh virtual machine may take this share of the time of a boot."""
TARGET_RESTART_GROWTH = 2
"""A restart or a return with the larger database may take this many times as long."""
MIB = 1 << 20


def targets(document: Mapping[str, Any], driver: str) -> list[dict[str, Any]]:
    """Return the targets of the measured parts, each with its measured value and whether it is met."""
    load = document.get("load", {})
    is_timed = driver != "subprocess"
    found: list[dict[str, Any]] = []
    if "half" in load:
        found += _of_clients(load["half"], is_timed=is_timed)
        found += _of_recoveries(load["half"]["recoveries"], int(document["settings"]["session"]["recoveries"]))
    if "checkpoint" in load:
        found += _of_end(load)
    if "fresh_machine" in document:
        found.append(_of_fresh_machine(document["fresh_machine"]))
    if "growth" in document:
        found += _of_growth(document["growth"])
    if "restarts" in document:
        found += _of_restarts(*document["restarts"]["sizes"])
    return found


def headline(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return the key figures for the top of the report; empty until the part `load` has results.

    `recoveries` lists those at half load, each with its number, kind, completeness, and total and per-phase seconds.
    """
    load = document.get("load", {})
    half = load.get("half")
    if half is None:
        return {}
    shown = ("number", "kind", "is_complete", "duration_s", "phases_s", "throughput_ratio", "slowest_reply_ms")
    found = {
        "recoveries": [{name: row[name] for name in shown if name in row} for row in half["recoveries"]],
        "failed_requests": half["failed_requests"],
        "load_rps": load["load_rps"],
        "saturation_rps": load["saturation_rps"],
        "throughput_ratio": half["throughput_ratio"],
        "slowest_reply_ms": half["slowest_reply_ms"],
    }
    if "checkpoint" in load:
        digests = load["checkpoint"]["digests"]
        found["state_digests_equal"] = len(digests) == len(load["served_at_start"]) and len(set(digests.values())) == 1
    return found


def _of_clients(half: Mapping[str, Any], *, is_timed: bool) -> Iterator[dict[str, Any]]:
    failed, requests = half["failed_requests"] + half["unsent_requests"], half["requests"]
    words = f"{failed} of {requests} requests failed or could not be sent (target: 0)"
    yield _target("failed_requests", failed, 0, failed == 0, words)
    if not is_timed:
        return
    ratio, slowest_ms = half["throughput_ratio"], half["slowest_reply_ms"]
    words = f"the worst recovery kept {ratio:.1%} of the previous throughput (target: at least {TARGET_RATIO:.0%})"
    yield _target("throughput_ratio", ratio, TARGET_RATIO, ratio >= TARGET_RATIO, words)
    words = f"the slowest reply during a recovery took {slowest_ms:.0f} ms (target: at most {TARGET_SLOWEST_MS} ms)"
    yield _target("slowest_reply_ms", slowest_ms, TARGET_SLOWEST_MS, slowest_ms <= TARGET_SLOWEST_MS, words)


def _of_recoveries(rows: Sequence[Mapping[str, Any]], wanted: int) -> Iterator[dict[str, Any]]:
    complete = sum(row["is_complete"] and row["kind"] == "lightweight" for row in rows)
    words = f"{complete} recoveries were lightweight and renewed every server (target: {wanted})"
    yield _target("complete_recoveries", complete, wanted, complete == wanted, words)


def _of_end(load: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    digests, initial, left = load["checkpoint"]["digests"], load["served_at_start"], load["left_of_them"]
    yield _of_states("states", digests, len(initial), "at the end")
    what = ", ".join(left) or "nothing"
    words = f"left of the {len(initial)} initial domains, including disks: {what} (target: nothing)"
    yield _target("left_of_first_domains", len(left), 0, not left, words)


def _of_growth(growth: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    small, large = rows = growth["recoveries"]
    complete = sum(row["is_complete"] for row in rows)
    words = f"{complete} recoveries under writes renewed every server (target: {len(rows)})"
    yield _target("growth_complete_recoveries", complete, len(rows), complete == len(rows), words)
    refused = sum(row["refused_requests"] + row["failed_requests"] + row["unsent_requests"] for row in rows)
    words = f"{refused} of {sum(row['requests'] for row in rows)} writes were refused, failed or not sent (target: 0)"
    yield _target("growth_refused_requests", refused, 0, refused == 0, words)
    ratio = large["duration_s"] / small["duration_s"]
    sizes = f"{large['state_bytes'] // MIB} MiB took {ratio:.1f} times as long as {small['state_bytes'] // MIB} MiB"
    words = f"{sizes} (target: at most {TARGET_GROWTH})"
    yield _target("growth_time_ratio", round(ratio, 2), TARGET_GROWTH, ratio <= TARGET_GROWTH, words)
    yield _of_memory("growth_manager_peak_mib", growth)
    yield _of_states("growth_states", growth["checkpoint"]["digests"], growth["domain_count"])


def _of_fresh_machine(found: Mapping[str, Any]) -> dict[str, Any]:
    ratio, low, high = (found["ratio"][name] for name in ("value", "low", "high"))
    words = (
        f"a fresh machine of {found['image']} was ready in {found['restored_s']:.2f} s, and a booted one in "
        f"{found['booted_s']:.2f} s: {ratio:.3f}, from {low:.3f} to {high:.3f} (target: at most {TARGET_FRESH_MACHINE})"
    )
    return _target("fresh_machine_ratio", ratio, TARGET_FRESH_MACHINE, ratio <= TARGET_FRESH_MACHINE, words)


def _of_restarts(small: Mapping[str, Any], large: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    for name, what in (("restart", "a cell restart"), ("return", "the return of a server")):
        ratio = large[f"{name}_s"] / small[f"{name}_s"]
        words = (
            f"{what} took {ratio:.2f} times as long with {large['state_bytes'] // MIB} MiB as with "
            f"{small['state_bytes'] // MIB} MiB (target: at most {TARGET_RESTART_GROWTH})"
        )
        yield _target(
            f"{name}_time_ratio", round(ratio, 2), TARGET_RESTART_GROWTH, ratio <= TARGET_RESTART_GROWTH, words
        )
    yield max((_of_memory("restarts_manager_peak_mib", row) for row in (small, large)), key=lambda row: row["value"])


def _of_states(name: str, digests: Mapping[str, str], domain_count: int, when: str = "afterwards") -> dict[str, Any]:
    states = len(set(digests.values()))
    words = f"{len(digests)} domains had {states} distinct states {when} (target: {domain_count} domains, 1 state)"
    return _target(name, states, 1, states == 1 and len(digests) == domain_count, words)


def _of_memory(name: str, state: Mapping[str, Any]) -> dict[str, Any]:
    peak_mib = round(max(state["manager_peak_bytes"].values()) / MIB, 1)
    words = f"the peak resident memory of a manager was {peak_mib:.0f} MiB (target: at most {TARGET_MANAGER_MIB} MiB)"
    return _target(name, peak_mib, TARGET_MANAGER_MIB, peak_mib <= TARGET_MANAGER_MIB, words)


def _target(name: str, value: float, target: float, is_met: bool, sentence: str) -> dict[str, Any]:
    return {"name": name, "value": value, "bar": target, "is_met": is_met, "sentence": sentence}
