"""Runs new seeds for some minutes, and stops at the first difference. Needs root.

If PGHOST is set, the PG* variables select the proxy of a cell, and the owner of its database. Otherwise this starts
three replicas without managers.
"""

import argparse
import itertools
import os
import random
import subprocess
import sys
import time
from contextlib import ExitStack

from tests.postgres.interleaved.history import EPISODES, History, Subject, subject_of
from tests.postgres.plain import plain_server
from tests.postgres.replicas import running_replicas


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.postgres.interleaved", description=__doc__)
    parser.add_argument("--minutes", type=float, default=0, help="without this, one seed runs")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed")
    parser.add_argument("--episode", action="append", choices=EPISODES, help="instead of six random ones")
    parser.add_argument("--statements", type=int, default=25, help="their number before each episode")
    parser.add_argument("--idle-s", type=float, default=10, help="with PGHOST: the proxy's --postgres-idle-s")
    parser.add_argument("--replace", metavar="COMMAND", help="with PGHOST: replaces replicas, such as 'spare recover'")
    options = parser.parse_args()
    given = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("PG")}

    def replace(chance: float) -> None:
        if options.replace and chance < 0.15:
            subprocess.run(["sh", "-c", options.replace], check=True)

    with ExitStack() as stack:
        alone = stack.enter_context(plain_server()).empty_database(given.get("PGUSER", "app"))
        replicas = None if "PGHOST" in given else stack.enter_context(running_replicas())
        subject = subject_of(replicas) if replicas else Subject(given, options.idle_s, replace)
        end_s = time.monotonic() + 60 * options.minutes
        for seed in itertools.count(options.seed):
            print(f"seed {seed}:", end=" ", flush=True)
            log: list[str] = []
            try:
                History(seed, subject, alone, log.append).run(options.episode, options.statements)
                if replicas:
                    replicas.assert_equal()
                    replicas.log.clear()
            except AssertionError as difference:
                print("", *log, f"seed {seed} has failed: {difference}", sep="\n", flush=True)
                return 1
            print(f"{len(log)} steps, {sum('as permitted' in line for line in log)} permitted errors", flush=True)
            if time.monotonic() > end_s:
                break
    return 0


if __name__ == "__main__":
    sys.exit(main())
