"""The part `fresh-machine`: the time to a ready fresh virtual machine, restored and booted in turn.

The time runs from the verification of the image to the wrapper's `Hello`, through the code that a server uses.
"""

import asyncio
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.harness.cell import build_image
from benchmarks.harness.report import Report
from benchmarks.harness.rounds import alternating, measure_rounds
from benchmarks.harness.single_domain import DomainFailed, MachineSource, fresh_domain
from benchmarks.harness.statistics import median_interval, paired_ratios
from replica_manager.hypervisor.interface import HypervisorError
from replica_manager.hypervisor.selection import preload_libvirt
from replica_manager.protocol.control_errors import ProcessError

_WAYS = ("restored", "booted")


@dataclass(frozen=True)
class FreshMachineSettings:
    """What to start, and how often."""

    recipe: str = "rubis-mariadb"
    rounds: int = 7


def measure_fresh_machine(
    settings: FreshMachineSettings, directory: Path, images: Path, report: Report, *, is_fresh: bool
) -> dict[str, Any]:
    """Return the seconds of each round, and the median of their ratios with its interval.

    Raises:
        ProcessError: a domain does not start, or was booted instead of restored.
    """
    image = build_image(settings.recipe, images, report)
    # A process can open libvirt's embedded driver only once.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as pool:

        def start_s(number: int, _load: str, way: str) -> float:
            source = MachineSource(image, images, saved_machines=way == "restored")
            try:
                seconds = pool.submit(_start_s, directory, source).result()
            except (DomainFailed, HypervisorError) as error:
                raise ProcessError(f"{image}: {error}", "see docs/internals/design/saved-machines.md") from error
            report(f"round {number + 1}: {way} in {seconds:.2f} s")
            return seconds

        # The warm-up saves a machine if there is none.
        turns = alternating(_WAYS, [image], settings.rounds)
        samples = measure_rounds(
            turns, start_s, float, directory / "fresh-machine", settings, report, is_fresh=is_fresh
        )
    restored_s, booted_s = ([seconds for _, way, seconds in samples if way == wanted] for wanted in _WAYS)
    return {
        "image": image,
        "restored_s": median(restored_s),
        "booted_s": median(booted_s),
        "ratio": median_interval(paired_ratios(restored_s, booted_s))._asdict(),
        "rounds": {"restored_s": restored_s, "booted_s": booted_s},
    }


def _start_s(directory: Path, source: MachineSource) -> float:
    async def start() -> float:
        async with fresh_domain(directory, source) as domain:
            if source.saved_machines and "machine_restored" not in domain.events:
                reason = domain.events.get("machine_not_saved", {}).get("reason", "the image or libvirt cannot do it")
                raise DomainFailed(f"the domain was not restored: {reason}")
            return domain.boot_s

    preload_libvirt()
    return asyncio.run(start())
