"""A cell that is held for another process, which may be of another checkout: it sends the load and counts.

`python -m benchmarks.evaluation.held_cell MODE SERVICE DIRECTORY` prints a line of JSON when the cell serves:
where clients
connect, and its parts; then, for every line that it reads, what its networks have carried so far.  When its input
ends, so does the cell.
"""

import argparse
import json
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks.evaluation.matrix import SystemKey
from benchmarks.evaluation.services import prepared
from benchmarks.evaluation.systems import Place, may_make_networks, running
from benchmarks.harness.native_rubis import DATA_SET
from benchmarks.harness.report import print_line
from replica_manager.config.address_plan import namespace_name
from replica_manager.config.loader import load
from replica_manager.system.directories import data_directory

UPDATES_MAX = 100
"""`U_max`."""


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.evaluation.held_cell", description=__doc__)
    parser.add_argument("mode", choices=("spare", "crash", "appbft"))
    parser.add_argument("service", choices=("rubis", "key-value"))
    parser.add_argument("directory", type=Path)
    options = parser.parse_args()
    data_set = DATA_SET if options.service == "rubis" else ""
    key = SystemKey(options.mode, options.service, data_set, 1, UPDATES_MAX if options.mode == "spare" else 0)
    place = Place(options.directory.absolute(), data_directory() / "images", has_networks=may_make_networks())

    def complain(text: str) -> None:
        sys.stderr.write(text + "\n")

    with (
        prepared(key.service, data_set or DATA_SET, "subprocess", place.images, complain) as service,
        running(key, service, place, complain) as system,
    ):
        config = load(place.directory / key.key / "cell.toml")
        has_namespaces = config.cell.network == "namespaces"
        _say(
            addresses=[f"{address.host}:{address.port}" for address in system.addresses],
            namespace=namespace_name(config.cell.name, "clients") if has_namespaces else "",
            components=[asdict(component) for component in system.components()],
        )
        for _ in sys.stdin:
            carried = system.carried()
            _say(public=sum((carried.public or {}).values()), private=sum((carried.private or {}).values()))


def _say(**what: Any) -> None:
    print_line(json.dumps(what))


if __name__ == "__main__":
    main()
