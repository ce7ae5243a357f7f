"""Runs of cells with several images: `python -m tests.simulation.cell.diversity --seeds 500`, or `--seed N`.

Half of the seeds have the usual faults. In the others, all domains on one image share a defect instead.

Source: docs/internals/rules.md, S11.
"""

import argparse
import random
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

from tests.simulation import campaign
from tests.simulation.__main__ import run_campaign
from tests.simulation.cell.images import DEFECTS
from tests.simulation.cell.options import Options, draw_options, quiet
from tests.simulation.cell.run import run_options

LAYOUTS = {
    1: ("xx bb", "xb xb", "xb bx", "bx bx", "xb cx", "xx bc", "bx cx", "xb xc", "xb cb"),
    2: ("xb bx xb", "xb xb xb", "xx bb cc", "xb bc cx"),
}
"""By `f`: a word for each server, with a letter for each of its first domains. Image `x` may be defective."""
_HARMLESS = (
    *("loss", "duplication", "spike", "slow_domain", "checkpoints", "recoveries", "recovery_updates", "exports"),
    *("is_blocking", "extra_active", "resolves_held", "is_best_effort", "power_us_max", "spool", "is_faulty"),
)


def with_layout(options: Options, layout: str, defect: str = "") -> Options:
    """Return the options of a cell of the newest version with these images."""
    images = tuple(tuple(f"{letter}-1" for letter in word) for word in layout.split())
    return replace(options, is_upgraded=True, old_servers=(), has_images=True, layout=images, image_defect=defect)


def draw_diverse(seed: int) -> Options:
    """Draw the images and what goes wrong."""
    drawn, draw = draw_options(seed), random.Random(f"diversity {seed}")
    layout = draw.choice(LAYOUTS[drawn.f])
    if draw.random() < 0.5:
        return with_layout(drawn, layout)
    reads = drawn.reads and replace(drawn.reads, faults=0)
    calm = replace(quiet(drawn.f), reads=reads, **{name: getattr(drawn, name) for name in _HARMLESS})
    return with_layout(calm, layout, draw.choice(DEFECTS))


def run_diverse(seed: int) -> dict[str, Any]:
    """Like `run_seed`."""
    return run_options(seed, draw_diverse(seed))


def main() -> int:
    """Return 1 if a seed failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=500, help="how many (default 500)")
    parser.add_argument("--first", type=int, default=0, help="the first one (default 0)")
    parser.add_argument("--seed", type=int, help="run this one alone, and print it")
    parser.add_argument("--progress", type=Path, default=campaign.ROOT / "var" / "diversity.json")
    options = parser.parse_args()
    if options.seed is not None:
        print(run_diverse(options.seed))
        return 0
    return run_campaign(options.progress, options.first, options.seeds, run_diverse, ("image rejected",))


if __name__ == "__main__":
    sys.exit(main())
