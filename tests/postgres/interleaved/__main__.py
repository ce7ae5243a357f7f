"""Runs new seeds for some minutes, and stops at the first difference. Needs root.

If PGHOST is set, the PG* variables select the proxy of a cell, and the owner of its database. Without that
and without --cell, this starts three replicas without managers.
"""

import argparse
import itertools
import os
import random
import subprocess
import sys
import time
import tomllib
from contextlib import ExitStack
from pathlib import Path

import psycopg

from tests.postgres.interleaved.history import History, episodes_for
from tests.postgres.interleaved.scripts import scripts_for
from tests.postgres.interleaved.subject import Subject, cell_subject, plain_subject, subject_of
from tests.postgres.plain import plain_server
from tests.postgres.replicas import CONCURRENT_WRITERS, running_replicas
from tests.simulation.sql.workload import TOPICS


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.postgres.interleaved", description=__doc__)
    parser.add_argument("--minutes", type=float, default=0, help="without this, one seed runs")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed")
    parser.add_argument("--episode", action="append", help="an episode or a script, or 'all', instead of random ones")
    parser.add_argument("--topic", action="append", choices=TOPICS, default=[], help="for the episode 'crowd'")
    parser.add_argument("--statements", type=int, default=25, help="their number before each episode")
    parser.add_argument("--concurrent-writers", action="store_true", help="check the promises of that setting")
    parser.add_argument("--rebuilds", action="store_true", help="one replica rebuilds before every request")
    parser.add_argument("--plain", action="store_true", help="test the checker, on PostgreSQL instead of a cell")
    parser.add_argument("--idle-s", type=float, default=0.2, help="the proxy's --postgres-idle-s")
    parser.add_argument("--cell", type=Path, metavar="DIRECTORY", help="start proxies for this cell of the mode spare")
    parser.add_argument("--patient-port", help="with PGHOST: that of a second proxy, with --postgres-idle-s 3600")
    parser.add_argument("--replace", metavar="COMMAND", help="for a cell: replaces replicas, such as 'spare recover'")
    options = parser.parse_args()
    options.concurrent_writers |= options.plain or CONCURRENT_WRITERS
    if options.cell:
        service = tomllib.loads((options.cell / "spare.toml").read_text())["service"]
        options.concurrent_writers = service.get("concurrent_writers", False)
    known = [*episodes_for(options.concurrent_writers), *scripts_for(options.concurrent_writers)]
    options.episode = known if options.episode == ["all"] else options.episode
    if not set(options.episode or ()) <= set(known):
        parser.error(f"in this mode, --episode must be one of: {', '.join(known)}")
    if options.rebuilds and (options.plain or options.cell or "PGHOST" in os.environ):
        parser.error("--rebuilds needs the checker's own replicas; unset PGHOST and omit --plain and --cell")
    if "PGHOST" in os.environ and not (options.plain or options.cell or options.patient_port):
        parser.error("PGHOST is set; start a second proxy with --postgres-idle-s 3600, and give its --patient-port")
    return options


def main() -> int:
    options = _parse_options()
    given = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("PG")}

    def replace(chance: float) -> None:
        if options.replace and chance < 0.15:
            subprocess.run(["sh", "-c", options.replace], check=True, cwd=options.cell)

    with ExitStack() as stack:
        alone = stack.enter_context(plain_server()).empty_database(given.get("PGUSER", "app"))
        replicas = None
        if options.plain:
            subject = plain_subject(stack.enter_context(plain_server()).empty_database(alone["PGUSER"]))
        elif options.cell:
            subject = stack.enter_context(
                cell_subject(options.cell, options.idle_s, replace, options.concurrent_writers)
            )
        elif "PGHOST" in given:
            patient = given | {"PGPORT": options.patient_port}
            subject = Subject(given, options.idle_s, replace, patient, options.concurrent_writers)
        else:
            replicas = stack.enter_context(running_replicas())
            replicas.rebuilds |= options.rebuilds
            subject = subject_of(replicas, options.idle_s, options.concurrent_writers)
        subject = subject._replace(topics=options.topic)
        end_s = time.monotonic() + 60 * options.minutes
        for seed in itertools.count(options.seed):
            print(f"seed {seed}:", end=" ", flush=True)
            log: list[str] = []
            try:
                History(seed, subject, alone, log.append).run(options.episode, options.statements)
                if replicas:
                    replicas.assert_equal()
                    replicas.log.clear()
            except (AssertionError, psycopg.OperationalError) as difference:
                print("", *log, f"seed {seed} has failed: {difference}", sep="\n", flush=True)
                return 1
            print(f"{len(log)} steps, {sum('as permitted' in line for line in log)} permitted errors", flush=True)
            if time.monotonic() > end_s:
                break
    return 0


if __name__ == "__main__":
    sys.exit(main())
