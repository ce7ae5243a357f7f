"""Small values for every internal limit and timer, so that ordinary statements cross them."""

import dataclasses
import random

PROXY = {
    "check_s": [0.03, 0.06],
    "slow_turn_s": [0.01, 0.1],
    "patience_s": [0.01, 0.1],
    "deadlock_s": [0.02, 0.3],
    "grace_s": [0.05, 0.3],
    "locked_idle_factor": [1, 2],
    "lease_s": [0.05, 1],
    "poll_s": [0.01, 0.05],
    "owner_check_s": [0.2, 0.5],
    "handover_checks": [1, 2],
    "step_bytes": [60, 200],
    "tail_bytes": [1, 300, 700],
    "part_bytes": [150, 400, 1000],
    "essential_bytes_max": [1, 200, 500],
    "writing_forms_max": [1, 2],
    "writers_max": [1, 2, 3],
    "member_bytes_max": [300, 600, 900],
    "reservations_max": [1, 2],
    "round_bytes_max": [60, 300, 800],
    "records_bytes_max": [1, 800],
    "company_rounds_max": [1, 2],
    "round_gather_s": [0.0001, 0.002],
    "short_s": [0.01, 0.1],
    "starving_count": [1, 2],
    "quick_forms_max": [1, 3],
    "quick_s": [0.005, 0.02],
    "latency_s_max": [0.01, 0.1],
    "ping_s": [0.01, 0.3],
    "batch_gather_s": [0.0001, 0.001],
    "batch_pause_s": [0.01, 0.1],
    "batch_output_bytes_max": [20, 60],
    "copy_bytes_max": [200, 8000, 16_000],
    "batch_queries_max": [1, 2],
    "clean_up_pause_s": [0.05, 0.3],
    "clean_up_schemas_max": [1, 2],
}
REPLICA = {
    "page_bytes": [600, 1000],
    "part_bytes": [2000, 4000],
    "shared_bytes_max": [100, 400, 800],
    "committed_bytes_max": [1, 300],
    "window_bytes_max": [500, 4000],
    "removed_bytes_max": [1, 1000],
    "session_bytes_max": [2000],
    "notification_bytes_max": [8000],
    "staged_s_max": [300],
    "reordered_bytes_max": [1, 10_000],
    "kept_readers_max": [1, 2],
    "idle_connections_max": [1, 3],
    "signatures_max": [1, 2],
    "kept_plans_max": [1, 3],
    "cancellations_max": [1, 3],
    "plans_max": [1],
    "plan_bytes_max": [1000],
    "sorted_bytes_max": [1, 100],
    "merged_bytes_max": [1, 500],
    "undo_scans_max": [0, 1],
    "vacuum_rows_min": [1, 10],
    "vacuum_all_rows": [50, 200],
    "poll_s": [0.001, 0.003],
    "detach_s": [0, 0.002],
    "check_s": [0.001, 0.01],
    "cancel_grace_s": [0.5],
    "writing_wait_s": [0.001, 0.1],
    "redo_wait_s": [0.01, 0.2],
    "exit_s": [20],
}
"""Those that refuse a statement when they are crossed, such as `session_bytes_max`, stay above the workload's needs."""
MODEL = {
    "page_bytes": [70, 120],
    "shared_rows_max": [1, 2, 3],
    "part_rows": [0, 1],
    "round_commits_max": [1, 2],
    "window_commits_max": [1, 4],
}
"""The limits of the replicas that the proxy can notice, as `model_cell.Replicas` has them."""


def draw_limits(chance: random.Random, small: dict[str, list]) -> dict[str, float]:
    """Some seeds shrink only a part of the limits, because one that is always crossed hides those behind it."""
    share = chance.choice([0.15, 0.3, 0.6, 1])
    return {name: chance.choice(values) for name, values in small.items() if chance.random() < share}


def draw_replica_limits(chance: random.Random) -> dict[str, float]:
    """A part must have room for the commits of a round."""
    drawn = draw_limits(chance, REPLICA)
    smaller = ("shared_bytes_max", "committed_bytes_max") * ("part_bytes" in drawn)
    return drawn | {name: chance.choice(REPLICA[name]) for name in smaller}


def has_large_steps(of_proxy: dict[str, float]) -> bool:
    """See `rules.Conditions`."""
    return of_proxy.get("copy_bytes_max") == min(PROXY["copy_bytes_max"])


def undrawn(limits: type, small: dict[str, list]) -> list[str]:
    """Return the fields of a dataclass that have no small values."""
    return [one.name for one in dataclasses.fields(limits) if max(small.get(one.name, [one.default])) >= one.default]
