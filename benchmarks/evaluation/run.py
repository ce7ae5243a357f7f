"""`spare bench run`: measures the points that the journal lacks, then writes the results, tables and plots."""

import asyncio
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.evaluation.bench import open_bench
from benchmarks.evaluation.figures import figures
from benchmarks.evaluation.matrix import plan
from benchmarks.evaluation.measurement import Measurement
from benchmarks.evaluation.plots import plot_all, remove_plots
from benchmarks.evaluation.profile import Profile
from benchmarks.evaluation.samples import RUN
from benchmarks.evaluation.systems import Place, may_make_networks, remove_all_systems
from benchmarks.evaluation.tables import report_text
from benchmarks.harness.cell import KEY_VALUE, Driver, build_image
from benchmarks.harness.environment import commit, environment, require_real_disk
from benchmarks.harness.figure import Figure
from benchmarks.harness.journal import Journal
from benchmarks.harness.report import Report, can_plot, write_report
from benchmarks.harness.run_directory import DATABASES
from images.catalog import Catalog
from replica_manager.hypervisor.qemu.acceleration import AccelerationChoice
lazy from replica_manager.hypervisor.libvirt_selection import acceleration_chooser


@dataclass(frozen=True)
class RunSettings:
    """What to measure, and where to store the results."""

    directory: Path
    images: Path
    profile: Profile
    is_fresh: bool = False
    """Whether to measure everything again instead of resuming the journal."""


@dataclass(frozen=True)
class Outcome:
    """The results of a run: the content of `report.json`, the figures, and the printed tables."""

    document: dict[str, Any]
    figures: list[Figure]
    text: str


class Evaluation:
    """One run of the command."""

    def __init__(self, settings: RunSettings, report: Report) -> None:
        self._settings = settings
        self._report = report
        self._commit = commit()

    def run(self) -> Outcome:
        """Measure the missing points, write all output files, and return the results.

        The files are also written if the measurement is interrupted.

        Raises:
            NotOnDisk: the output or database directory is not on a disk, so writes would cost nothing.
            ControlError: a cell that a killed run left behind cannot be stopped.
            DirectoryInUse, JournalDamaged, SourcesChanged: the journal cannot be used.
            ImageError, NetworkError, MissingProgram: a system cannot start on this machine.
        """
        directory, profile = self._settings.directory, self._settings.profile
        for written in (directory, DATABASES):
            require_real_disk(written)
        cells, images = directory / "cells", self._settings.images
        place = Place(cells, images, profile.driver, may_make_networks(), passive_mode=profile.passive_mode)
        header = {"commit": self._commit, "settings": asdict(profile)}
        with Journal(directory, header, is_fresh=self._settings.is_fresh, commit_now=commit) as journal:
            remove_all_systems(place.directory)
            open_stage = partial(open_bench, profile=profile, place=place, report=self._report)
            measurement = Measurement(plan(profile), journal, open_stage, self._report)
            self._report_start(journal, measurement)
            try:
                measurement.run()
            finally:
                outcome = self._write(journal, measurement)
        return outcome

    def _report_start(self, journal: Journal, measurement: Measurement) -> None:
        if journal.set_aside is not None:
            self._report(
                "starting a new journal (other settings, another commit or --fresh); earlier samples are in "
                f"{journal.set_aside}"
            )
        missing = measurement.missing()
        done = measurement.points - len(missing)
        if not missing:
            self._report("all points are already measured; use --fresh to measure them again")
            return
        journal.record_next(RUN, environment())
        left_s = sum(point.expected_s for point in missing)
        beginning = f"resuming after {done} points: " if done else ""
        self._report(f"{beginning}{len(missing)} points to measure, about {left_s / 60:.0f} min plus startup time")

    def _write(self, journal: Journal, measurement: Measurement) -> Outcome:
        directory, profile = self._settings.directory, self._settings.profile
        found, now = figures(profile, journal.samples), environment()
        document = {
            **now,
            "commit": self._commit,
            "changed_to": now["commit"] if now["commit"] != self._commit else None,
            "profile": profile.name,
            "settings": asdict(profile),
            "runs": [sample for key, sample in journal.samples.items() if key.startswith(RUN)],
            "points": measurement.points,
            "points_done": measurement.points - len(measurement.missing()),
            "skipped": [{"points": count, "reason": reason} for reason, count in measurement.skipped().items()],
            "figures": [asdict(figure) for figure in found],
        }
        text = report_text(document, found, journal.samples)
        write_report(directory, document["figures"], "results.json")
        (directory / "table.txt").write_text(text)
        document["plots"] = self._plot(journal)
        write_report(directory, document)
        return Outcome(document, found, text)

    def _plot(self, journal: Journal) -> list[str]:
        directory = self._settings.directory / "plots"
        remove_plots(directory)
        if not can_plot(self._report):
            return []
        return [str(file) for file in plot_all(self._settings.profile, journal.samples, directory)]


# -- the native driver ---------------------------------------------------------------------------------------
# `--driver native`: chooses the driver that runs isolated domains at native speed on this host.


def native_driver(images: Path, report: Report) -> Driver:
    """Return `libvirt` if a test guest runs successfully with KVM, otherwise `lxc`. Servers use the same probe.

    Raises:
        ImageError: the image that provides the test guest's kernel cannot be built.
    """
    image = Catalog(images).resolve(build_image(KEY_VALUE.image, images, report))
    choice = asyncio.run(acceleration_chooser("auto", images).explain(image.kernel))
    driver = driver_for(choice)
    report(f"driver {driver}: {choice.reason}")
    return driver


def driver_for(choice: AccelerationChoice) -> Driver:
    """Return the driver that avoids emulation, given the result of the probe."""
    return "libvirt" if choice.acceleration == "kvm" else "lxc"
