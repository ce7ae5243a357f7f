"""Runs the checks of the models, and prints the number of states of each."""

import argparse
import sys
import time

from tests.models.checker import MODELS, ModelError, checks_of, search


def main() -> int:
    """Return 0 if every check has its expected outcome."""
    parser = argparse.ArgumentParser(prog="python -m tests.models", description=__doc__)
    parser.add_argument("words", nargs="*", metavar="WORD", help="select by model, bound or switch; all must match")
    parser.add_argument("--quick", action="store_true", help="run only the checks that take less than a second")
    parser.add_argument("--trace", action="store_true", help="print the shortest way to each violation")
    arguments = parser.parse_args()
    checks = [
        check
        for model in MODELS
        for check in checks_of(model)
        if set(arguments.words) <= set(str(check).split()) and (check.is_quick or not arguments.quick)
    ]
    if not checks:
        parser.error(f"no check matches; the models are {', '.join(model.stem for model in MODELS)}")
    wrong_count = 0
    for check in checks:
        start_s = time.monotonic()
        try:
            verdict = search(check, is_traced=arguments.trace)
        except ModelError as error:
            sys.exit(str(error))
        is_expected = check.must_hold != bool(verdict.violation)
        wrong_count += not is_expected
        outcome = f"{'ok' if is_expected else 'WRONG':5} {'fails' if verdict.violation else 'holds'}"
        print(f"{outcome} {verdict.state_count:12,} states {time.monotonic() - start_s:6.1f} s  {check}", flush=True)
        if verdict.violation and (arguments.trace or not is_expected):
            print(f"{verdict.trail}violated: {verdict.violation}")
    print(f"{len(checks) - wrong_count} of {len(checks)} checks have the expected outcome")
    return 1 if wrong_count else 0


if __name__ == "__main__":
    sys.exit(main())
