"""Runs seeds on real or simulated cells, and stops at the first that fails."""

import argparse
import itertools
import secrets
import time
from collections import Counter
from functools import partial

from tests.restores.checker import MODES, check


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.restores", description=__doc__)
    parser.add_argument("--first", "--seed", type=int, default=secrets.randbelow(10**9), help="by default a new seed")
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--minutes", type=float, default=0, help="begin further seeds on real cells for so long")
    length.add_argument("--seeds", type=int, default=0, help="simulate so many seeds instead")
    parser.add_argument("--mode", choices=MODES, default="", help="instead of the mode that a seed draws")
    parser.add_argument("--steps", default="", help="instead of the steps that it draws: 'a: cell up; a: write'")
    parser.add_argument("--clean-disks", action="store_true", help="real cells have them, and recover after writes")
    options, counts = parser.parse_args(), Counter[str]()
    run = partial(check, has_clean_disks=options.clean_disks)
    if options.seeds:
        from tests.restores.simulated.run import simulate as run  # Earlier releases lack what this imports.
    end_s = time.monotonic() + 60 * options.minutes
    for seed in itertools.count(options.first):
        counts += run(seed, options.mode, [one.strip() for one in options.steps.split(";") if one])
        if seed + 1 >= options.first + options.seeds and time.monotonic() >= end_s:
            break
    print(*(f"{count:8} {name}" for name, count in sorted(counts.items())), sep="\n")
    print(f"seeds {options.first} to {seed} have passed")


if __name__ == "__main__":
    main()
