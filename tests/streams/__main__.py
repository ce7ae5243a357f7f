"""Checks or measures the streams of a kept server on a real cell."""

import argparse
import asyncio
import resource
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from images.catalog import Catalog
from tests.streams.cell import chat_cell
from tests.streams.checker import Campaign
from tests.streams.speed import measure

VAR = Path(__file__).parents[2] / "var"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.streams", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--clients", type=int, default=200)
    parser.add_argument("--driver", choices=("subprocess", "lxc", "libvirt"), default="lxc")
    parser.add_argument("--measure", action="store_true", help="measure the speed instead")
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
    with TemporaryDirectory(dir=VAR) as directory:
        Path(directory).chmod(0o755)
        with chat_cell(Path(directory), Catalog(VAR / "images"), options.driver) as cell:
            if options.measure:
                asyncio.run(measure(cell))
                return 0
            faults = asyncio.run(Campaign(cell, options.seed).run(options.clients))
    print(*faults or ["no fault"], sep="\n")
    return int(bool(faults))


if __name__ == "__main__":
    sys.exit(main())
