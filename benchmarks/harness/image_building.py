"""Builds the image for a benchmark's domains if needed, and shows the progress."""

from pathlib import Path

from benchmarks.harness.report import Report


def build_image(recipe: str, images: Path, report: Report) -> str:
    """Build the image unless it exists, which takes minutes; return its full name.

    Raises:
        ImageError: the image cannot be built.
    """
    from images.build import build
    from images.catalog import Catalog
    from replica_manager.cli.image import ProgressLine

    report(f"image {recipe}: building it if needed")
    image_id = build(recipe, Catalog(images), ProgressLine().show).image_id
    report(f"image {image_id}")
    return image_id
