"""The images, directories and browser of these tests."""

import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, sync_playwright

from images.build import build
from images.catalog import Catalog, Image
from images.overlay import PROJECT_ROOT
from tests.vm.browser import CHROMIUM_ARGUMENTS

collect_ignore = ["apache_dav", "probe_site", "unruly_site"]
"""Only the user who has built these sites can read the directories with their secrets."""


@pytest.fixture(scope="session")
def catalog() -> Catalog:
    """The catalog of this working copy: images survive from run to run."""
    return Catalog(PROJECT_ROOT / "var" / "images")


def _built(catalog: Catalog, recipe: str, variant: str | None = None) -> Image:
    return build(recipe, catalog, lambda progress: None, variant)


@pytest.fixture(scope="session")
def key_value_image(catalog: Catalog) -> Image:
    """The key-value service."""
    return _built(catalog, "key-value")


@pytest.fixture(scope="session")
def next_image(catalog: Catalog) -> Image:
    """The next version of the key-value service."""
    return _built(catalog, "key-value", "next")


@pytest.fixture(scope="session")
def treacherous_image(catalog: Catalog) -> Image:
    """The key-value service behind a wrapper that obeys orders to misbehave."""
    return _built(catalog, "key-value", "treacherous")


@pytest.fixture(scope="session")
def rubis_image(catalog: Catalog) -> Image:
    """The auction site."""
    return _built(catalog, "rubis-mariadb")


@pytest.fixture(scope="session")
def rounding_image(catalog: Catalog) -> Image:
    """The auction site on a database that rounds bids; its Python code is the same."""
    return _built(catalog, "rubis-mariadb", "rounded-bids")


@pytest.fixture(scope="module")
def directory() -> Iterator[Path]:
    """A directory for the cells of a module.

    Not below pytest's own: a database reads disks from here under its own account.
    """
    path = PROJECT_ROOT / "var" / "vm-tests" / f"{os.getpid()}-{time.monotonic_ns()}"
    path.mkdir(parents=True)
    yield path
    shutil.rmtree(path)


@pytest.fixture
def browser() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        launched = playwright.chromium.launch(executable_path="/usr/bin/chromium", args=CHROMIUM_ARGUMENTS)
        yield launched
        launched.close()
