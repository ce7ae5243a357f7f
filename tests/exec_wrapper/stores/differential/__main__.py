"""Runs consecutive seeds until enough statements have run, and prints the counts."""

import argparse
import sys

from tests.exec_wrapper.stores.differential.comparison import Difference, comparison
from tests.exec_wrapper.stores.sql_subjects import SUBJECTS


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--database", choices=sorted(SUBJECTS), required=True)
    parser.add_argument("--statements", type=int, default=1, help="the least number of statements (default: one seed)")
    parser.add_argument("--first", type=int, default=1, metavar="SEED", help="the first seed")
    parser.add_argument("--history", action="store_true", help="print all requests of a seed that shows a difference")
    arguments = parser.parse_args()
    seed, difference_count = arguments.first, 0
    with comparison(arguments.database) as servers:
        while servers.counts["statements"] < arguments.statements:
            try:
                servers.run(seed)
            except Difference as difference:
                for request in servers.history if arguments.history else ():
                    print(*request.statements, sep=";\n", end=";\n\n")
                print(difference, flush=True)
                difference_count += 1
            seed += 1
    for name, count in sorted(servers.counts.items()):
        print(f"{count:9} {name}")
    print(f"{difference_count} differences in seeds {arguments.first} to {seed - 1}")
    return 1 if difference_count else 0


if __name__ == "__main__":
    sys.exit(main())
