"""The services that are measured: how a domain runs one, and how one runs alone."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from benchmarks.harness.cell import KEY_VALUE, Driver, MeasuredService
from benchmarks.harness.environment import python_command
from benchmarks.harness.image_building import build_image
from benchmarks.harness.native_rubis import START_TIME_US, NativeRubis, native_rubis
from benchmarks.harness.report import Report
from rubis_adapter.tiers.service_processes import DatabaseKind

BARE = (*python_command("benchmarks.harness.bare_service", "--until-stdin-closes"),)
RUBIS = MeasuredService("http", image="rubis-mariadb", settings=f"clock_start_us = {START_TIME_US}\n")


class Service(Protocol):
    """One service, ready to be started any number of times."""

    def in_cell(self, cell: str) -> MeasuredService:
        """Return what the domains of the cell `cell` run."""
        ...

    def alone_command(self) -> list[str]:
        """Return the command of the service without replication; it prints the port that it listens on."""
        ...


class KeyValueService:
    """The key-value store in memory: costs nothing, keeps nothing."""

    def in_cell(self, cell: str) -> MeasuredService:
        """See `Service`."""
        return KEY_VALUE

    def alone_command(self) -> list[str]:
        """See `Service`."""
        return list(BARE)


@dataclass(frozen=True)
class RubisService:
    """The auction site, each replica with web server, application server and MariaDB of its own."""

    rubis: NativeRubis

    def in_cell(self, cell: str) -> MeasuredService:
        """See `Service`."""
        return replace(RUBIS, command=tuple(self.rubis.command(f"{cell}-")))

    def alone_command(self) -> list[str]:
        """See `Service`."""
        return [*BARE, "rubis", str(self.rubis.copy("alone")), "--cache-mib", str(self.rubis.cache_mib)]


@contextmanager
def prepared(
    name: str, data_set: str, driver: Driver, images: Path, report: Report, databases: Path | None = None
) -> Iterator[Service]:
    """Make what the service `name` needs; it is gone afterwards, but for images.

    Args:
        name: of the service.
        data_set: name of what its databases hold.
        driver: of the domains.
        images: their directory.
        report: takes progress lines.
        databases: see `native_rubis`.

    Raises:
        MissingProgram, ProcessFailed: the database cannot be run here.
        ImageError: an image cannot be built.
    """
    if driver != "subprocess":
        build_image((KEY_VALUE if name == "key-value" else RUBIS).image, images, report)
    if name == "key-value":
        yield KeyValueService()
        return
    report(f"making the data set {data_set}")
    with native_rubis(DatabaseKind.MARIADB, data_set, databases) as rubis:
        yield RubisService(rubis)
