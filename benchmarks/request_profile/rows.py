"""Turns the results of the sessions into report rows and the printed summary. Does no I/O."""

import statistics
from collections.abc import Mapping, Sequence
from typing import Any


def component_rows(shares: Sequence[Mapping[str, float]], cpu_us: Sequence[float]) -> list[dict[str, Any]]:
    """Return one row per component of a process, largest first.

    Args:
        shares: the share of each component, for each sampled session.
        cpu_us: the CPU time of the process per request, for each session without sampling.
    """
    whole_us = statistics.median(cpu_us)
    names = {name for session in shares for name in session}
    medians = {name: statistics.median(session.get(name, 0.0) for session in shares) for name in names}
    return [
        {
            "component": name,
            "share": round(share, 4),
            "shares_by_session": [round(session.get(name, 0.0), 4) for session in shares],
            "cpu_us_per_request": round(share * whole_us, 2),
        }
        for name, share in sorted(medians.items(), key=lambda item: -item[1])
    ]


def slowdown(plain_rps: Sequence[float], profiled_rps: Sequence[float]) -> float:
    """Return the fraction of throughput that sampling costs, as the median over pairs of sessions."""
    pairs = zip(plain_rps, profiled_rps, strict=True)
    return round(statistics.median(1 - profiled / plain for plain, profiled in pairs), 4)


def summary_lines(document: Mapping[str, Any]) -> list[str]:
    """Return the lines that the command prints."""
    lines = [
        f"{document['clients']} clients, {document['throughput_rps']:.0f} requests/s",
        f"{document['sampling_slowdown']:.1%} lower throughput with sampling",
        *(f"warning: {warning}" for warning in document["warnings"]),
        "CPU time per request, without sampling:",
    ]
    lines += [f"  {name:<26}{us:>8.1f} µs" for name, us in document["cpu_us_per_request"].items()]
    for name, rows in document["components"].items():
        lines.append(f"{name}, by component (share of samples, estimated CPU time per request):")
        lines += [f"  {row['component']:<20}{row['share']:>7.1%}{row['cpu_us_per_request']:>8.1f} µs" for row in rows]
    return lines
