"""The diversity report of `spare cell check`: how much the replicas have in common."""

import re
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from replica_manager.cli.output import console, table

if TYPE_CHECKING:
    from images.manifest import Manifest
    from replica_manager.admin.checks.diversity import Diversity, Software
    from replica_manager.config.schema import Config

NAMES_SHOWN_MAX = 40
"""Maximum number of shared packages to list. `-o json` lists all."""


def diversity_of(config: "Config") -> "Diversity":
    """Assess the diversity of a valid configuration, using the images and disks that this machine can see."""
    from replica_manager.admin.checks.diversity import assess
    from replica_manager.admin.checks.preflight import disk_of

    software = {server.id: _software(config, server.image) for server in config.server}
    return assess(config, software, lambda directory: disk_of(Path(directory)))


def diversity_document(diversity: "Diversity") -> dict[str, Any]:
    """Return the report as a JSON document."""
    return asdict(diversity)


def print_diversity(diversity: "Diversity") -> None:
    """Print the report as a table."""
    rows = [(part.name, part.score, part.verdict, part.detail) for part in diversity.parts]
    click.echo(f"diversity: {diversity.score} of 100")
    console().print(table(("PART", "SCORE", "VERDICT", "REASON"), rows, right=("SCORE",)))
    names = [f"{package.name} {package.versions[0]}" for package in diversity.same]
    if names and diversity.parts[0].score:
        more = f" and {len(names) - NAMES_SHOWN_MAX} more" if len(names) > NAMES_SHOWN_MAX else ""
        click.echo(f"the same on every server: {', '.join(names[:NAMES_SHOWN_MAX])}{more}")


def _software(config: "Config", image: str) -> "Software | None":
    """Return the packages of an image, or `None` if the cell uses no images or the local catalog lacks this one."""
    if config.hypervisor.driver == "subprocess":
        return None
    from images.errors import ImageError
    from replica_manager.admin.checks.diversity import Software
    from replica_manager.admin.local_catalog import local_catalog

    catalog = local_catalog(config)
    try:
        found = catalog.resolve(image, is_fault_injection_allowed=config.fault_injection)
    except ImageError:
        return None
    return Software(found.image_id, dict(packages_of(found.manifest)))


def packages_of(manifest: "Manifest") -> Iterator[tuple[str, str]]:
    """Yield the name and version of every package in an image. SPARE's own packages have a digest as their version."""
    yield from manifest.packages.items()
    kernel, _, version = manifest.kernel_package.rpartition(" ")
    yield kernel, version
    for wheel in manifest.wheels:
        name, version, *_ = wheel.split("-")
        # Use the Debian name, so that a library matches whether it came from a wheel or a Debian package.
        yield f"python3-{re.sub('[-_.]+', '-', name).lower()}", version
    for name, digest in manifest.project_packages.items():
        yield name, digest[:12]
