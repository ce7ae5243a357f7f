"""Runs the checker on a new cell, as root.

Exits with 1 after a wrong reply, a failed command, or a refusal with `--server`.
"""

import argparse
import sys
import tempfile
from collections import Counter
from itertools import batched, cycle
from pathlib import Path

from images.overlay import PROJECT_ROOT
from tests.applications.checker import DISTURBANCES, Cell, check
from tests.applications.programs import ALL, REPLACEABLE


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.applications", description=__doc__)
    parser.add_argument("--seeds", type=int, default=300)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--together", type=int, default=20, help="the programs that meet one disturbance")
    parser.add_argument("--server", choices=["kept", "replaceable"], help="default: what `spare service new` writes")
    parser.add_argument("--driver", default="lxc")
    parser.add_argument("--spare", nargs=1, default=[], help="the command of another release")
    options = parser.parse_args()
    features, counts = REPLACEABLE if options.server == "replaceable" else ALL, Counter()
    batches = batched(range(options.first, options.first + options.seeds), options.together, strict=False)
    with tempfile.TemporaryDirectory(dir=PROJECT_ROOT / "var") as directory:
        Path(directory).chmod(0o755)
        cell = Cell(Path(directory, "site"), options.spare)
        with cell.running(options.server, options.driver, PROJECT_ROOT / "var/images"):
            for seeds, kind in zip(batches, cycle(DISTURBANCES), strict=False):
                for program, difference in check(cell, seeds, features, kind):
                    counts["wrong" if difference else "refused" if program.refusal else "right"] += 1
                    counts["requests"] += len(program.exchanges)
                    if difference or program.refusal:
                        print(f"seed {program.seed}: {difference or program.refusal}"[:500])
                print(f"seeds {seeds[0]} to {seeds[-1]}, with a {kind}: {dict(counts)}", flush=True)
                if cell.failures:
                    print(f"the {kind} has failed:", *cell.failures, sep="\n")
                    break
    return int(bool(cell.failures or counts["wrong"] or (options.server and counts["refused"])))


if __name__ == "__main__":
    sys.exit(main())
