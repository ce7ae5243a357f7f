"""Runs `spare` with its arguments. Each line of its input sets the limits of its SQL sessions, as JSON."""

import dataclasses
import json
import sys
import threading

from replica_manager.cli import main
from replica_manager.proxy.postgresql.limits import DEFAULT_LIMITS, Limits


def set_limits(limits: Limits, values: dict[str, float]) -> None:
    """The other limits get their defaults."""
    for name, value in dataclasses.asdict(Limits(**values)).items():
        setattr(limits, name, value)


def _follow_input() -> None:
    for line in sys.stdin:
        set_limits(DEFAULT_LIMITS, json.loads(line))


if __name__ == "__main__":
    threading.Thread(target=_follow_input, daemon=True).start()
    main()
