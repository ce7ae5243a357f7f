"""Directed sequences for both back ends, each with its mode. A seed reaches them too, but real cells run few seeds."""

_PAIR = "a: cell up; a: write; a: standby create OTHER; a: standby follow OTHER; a: write; a: status"
_WAITING = _PAIR.replace("create OTHER", "create OTHER --wait")
_PROMOTE = "a: write; a: standby promote OTHER"


def _killed(step: str, *points: int) -> str:
    """Kill a command at each of these points, and then let it end."""
    return "".join(f"{step} @{point}; a: write; b: write; " for point in points) + f"{step}; a: status; b: status"


_THERE_AND_BACK = (
    "a: backup --no-load",
    _killed("a: standby promote OTHER", 2, 3, 4, 5, 6, 8),
    _killed("b: standby create OTHER --fresh", 3, 6, 12, 20, 45),
    _killed("b: standby detach", 2, 3, 4, 5),
)
_REPLACEMENTS = (
    "a: cell up; a: write; a: state export FILE --overwrite --no-load; a: write",
    *(f"a: restore FILE --fresh @{point}; a: cell up; a: write" for point in (3, 7, 12, 20, 30)),
    *(f"a: cell down --purge @{point}; a: cell up; a: write" for point in (4, 8, 10, 12)),
)
_UPKEEP = (
    "cell apply --restart",
    "recover --timeout 30",
    "server leave 1",
    "disks prune",
    "server join 1 --timeout 30",
)
MISHAPS = {
    "upkeep": (
        "spare",
        "; ".join((_PAIR, *(f"{cell}: {one}; a: write" for one in _UPKEEP for cell in "ab"), _PROMOTE)),
    ),
    "killed_switches": ("spare", "; ".join((_PAIR, *_THERE_AND_BACK))),
    "killed_waiting_switches": ("rebft", "; ".join((_WAITING, *_THERE_AND_BACK))),
    "killed_replacements": ("spare", "; ".join(_REPLACEMENTS)),
    "moved_data": (
        "spare",
        (
            "a: cell up; a: write; a: state export FILE --overwrite --no-load; a: write; a: service upgrade; "
            "a: service upgrade @12; a: cell up; a: write; a: service upgrade --cancel; a: write; a: cell down; "
            "a: service import --files FILE; a: service import --files FILE --fresh; a: write"
        ),
    ),
    "last_copy_overwritten": (
        "spare",
        f"{_PAIR}; a: stop_follower; a: copy_files; a: cell up; a: write; a: put_back; a: cell up; {_PROMOTE}",
    ),
    "standby_records_lost": (
        "pbft",
        "a: cell up; a: write; a: standby create OTHER; b: cell down; b: lose_records; b: cell up",
    ),
    "records_lost": ("pbft", f"{_WAITING}; a: lose_records; a: write; a: service upgrade; {_PROMOTE}"),
    "records_and_state_lost": (
        "pbft",
        (
            f"{_WAITING}; a: lose_records; a: lose_disks; a: cell up --fresh; a: write; b: lose_records; "
            "a: cell up --fresh; a: write"
        ),
    ),
    "promotion_forgotten": (
        "spare",
        f"{_PAIR}; {_PROMOTE}; b: cell down; a: outdate_records; b: lose_records; a: standby detach --force; a: write",
    ),
    "primary_put_back": (
        "pbft",
        (
            f"{_WAITING}; a: copy_files; a: cell up; a: status; {'a: write; ' * 12}a: status; a: put_back; a: cell up; "
            f"a: write; a: write; {_PROMOTE}"
        ),
    ),
    "promoted_cell_put_back": (
        "pbft",
        f"{_PAIR}; b: copy_files; b: cell up; {_PROMOTE}; b: put_back; b: cell up; b: write; b: status",
    ),
    "primary_emptied": ("pbft", f"{_WAITING}; a: lose_disks; a: cell up; a: write; {_PROMOTE}"),
    "standby_emptied": ("spare", f"{_PAIR}; b: lose_disks; b: cell up; {_PROMOTE}; a: hint 0"),
    "standby_without_majority": ("spare", f"{_PAIR}; b: stop_majority; {_PROMOTE}"),
    "new_timeline": (
        "spare",
        (
            f"{_PAIR}; a: backup --no-load; a: write; a: status; a: backup --updates; a: roll_back; a: stop_follower; "
            "a: write; a: write; a: backup --no-load; a: standby follow OTHER; a: status"
        ),
    ),
    "cell_emptied": ("spare", "a: cell up; a: write; a: lose_disks; a: cell up; a: write; a: hint 0"),
}

_BEGIN = "a: deploy; a: write; a: state export FILE --overwrite --no-load; a: write"
_RESTART = "a: deploy --stop; a: deploy; a: write"
_UNDO = f"a: write; a: deploy --stop; a: undo; {_RESTART}"
_PUT_BACK = "a: deploy --stop; a: disks put-back TIME; a: deploy; a: write"
_RECOVER = "a: recover --timeout 30"
_ADD, _ROLL, _PRUNE = "a: image add list PROGRAM", "a: image roll --timeout 30", "a: image prune --keep 1"
_SKIP = f"{_BEGIN}; a: crash; a: poison; a: deploy +given_up; a: resolve LAST --skip; a: cure; {_RESTART}"
LONE_MISHAPS = {
    "replaced_under_load": (
        "spare",
        f"{_BEGIN}; a: backup --no-load; a: write; a: restore --fresh; a: write; a: restore FILE --fresh; a: write",
    ),
    "copied": (
        "spare",
        (
            f"a: use_outside_storage; {_BEGIN}; a: deploy --stop; a: copy_directory; c: deploy; c: write; "
            "c: undeploy --purge; a: deploy; a: write"
        ),
    ),
    "copied_while_running": (
        "spare",
        f"a: use_outside_runtime; {_BEGIN}; a: copy_directory; c: server leave 1; c: recover --timeout 30; {_RESTART}",
    ),
    "moved_while_running": ("spare", f"a: use_outside_runtime; {_BEGIN}; a: move; {_RECOVER}; {_UNDO}"),
    "moved_while_stopped": ("pbft", f"{_BEGIN}; a: deploy --stop; a: move; a: deploy; {_UNDO}"),
    "edited": ("spare", f"a: use_supervisor; {_BEGIN}; a: edit storage; a: deploy; a: crash_server; {_UNDO}"),
    "edited_while_stopped": ("spare", f"{_BEGIN}; a: deploy --stop; a: edit storage; a: deploy; {_UNDO}"),
    "certificate_deleted": ("spare", f"{_BEGIN}; a: deploy --stop; a: delete authority.crt; a: deploy; {_UNDO}"),
    "handovers_deleted": ("pbft", f"{_BEGIN}; a: deploy --stop; a: delete handovers; a: deploy; {_UNDO}"),
    "rotated": ("spare", f"{_BEGIN}; a: rotate create; {_RECOVER}; a: rotate copytruncate; {_RECOVER}; {_RESTART}"),
    "recovered_without_a_server": ("spare", f"{_BEGIN}; {_RECOVER} +freeze_server; {_RECOVER} +kill_server; a: write"),
    "dumped": ("spare", f"{_BEGIN}; a: service dump DUMP; a: crash; a: service dump DUMP; {_RESTART}"),
    "put_back": ("pbft", f"{_BEGIN}; a: deploy --fresh; a: write; {_PUT_BACK}; {_PUT_BACK}; a: thin_out; {_PUT_BACK}"),
    "rolled": ("spare", f"a: use_images; {_BEGIN}; {_ADD}; {_ADD}; {_PRUNE}; {_ROLL}; {_PRUNE}; {_RESTART}"),
    "pruned": ("pbft", f"a: use_images; {_BEGIN}; {_ADD}; {_ROLL}; {_ADD}; {_PRUNE}; {_RESTART}"),
    "skipped": ("spare", _SKIP),
    "skipped_by_force": ("pbft", _SKIP),
}
"""For a single cell, real or staged."""
NEED_DOMAINS = {"rolled", "pruned", "skipped", "skipped_by_force"}

REPLACED_HISTORIES = {
    "replaced": (2, f"{_BEGIN}; a: restore FILE --fresh; a: write; a: deploy --fresh; a: write; {_PUT_BACK}"),
    "skipped": (2, f"{_BEGIN}; a: crash; a: poison; a: deploy +given_up; a: resolve LAST --skip; a: cure; a: write"),
    "promoted": (0, f"{_PAIR}; a: standby promote OTHER; b: write; b: write"),
    "files_back": (0, "a: cell up; a: write; a: copy_files; a: cell up; a: write; a: put_back; a: cell up; a: write"),
}
"""For real cells with clean disks, each with a seed that draws its determinism."""
