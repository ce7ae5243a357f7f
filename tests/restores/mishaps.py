"""Directed sequences for both back ends, each with its mode. A seed reaches them too, but real cells run few seeds."""

_PAIR = "a: cell up; a: write; a: standby create OTHER; a: standby follow OTHER; a: write; a: status"
_WAITING = _PAIR.replace("create OTHER", "create OTHER --wait")
_PROMOTE = "a: write; a: standby promote OTHER"
MISHAPS = {
    "primary_put_back": (
        "pbft",
        (
            f"{_WAITING}; a: copy_files; a: cell up; a: status; {'a: write; ' * 12}a: status; a: put_back; a: cell up; "
            f"a: write; a: write; {_PROMOTE}"
        ),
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
