"""Runs seeds of the check of restores, and stops at the first that fails."""

import argparse
import secrets
import time

from tests.restores.checker import MODES, STEPS, check


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.restores", description=__doc__)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9), help="the first seed; by default new")
    parser.add_argument("--minutes", type=float, default=0, help="begin further seeds for so long")
    parser.add_argument("--mode", choices=MODES, default="", help="instead of the mode that a seed draws")
    parser.add_argument("--steps", choices=STEPS, nargs="+", default=(), help="instead of the steps that it draws")
    options = parser.parse_args()
    seed, end_s = options.seed, time.monotonic() + 60 * options.minutes
    while seed == options.seed or time.monotonic() < end_s:
        check(seed, options.mode, options.steps)
        seed += 1
    print(f"seeds {options.seed} to {seed - 1} have passed")


if __name__ == "__main__":
    main()
