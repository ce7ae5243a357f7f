"""`spare image outdated`, with the real apt and mirrors in directories."""

import json
from dataclasses import dataclass
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from images.apt_sources import AptSource
from images.catalog import Catalog
from images.updates import Offer, find_updates, packages_of
from replica_manager.cli import image_outdated
from replica_manager.cli.root import spare
from tests.images.image_directories import put_image

MIRROR = {
    "bookworm": {"python3": "3.11.2-1+b1", "busybox-static": "1:1.35.0-4", "linux-image-cloud-amd64": "6.1.1-1"},
    "bookworm-security": {"python3": "3.11.1-1", "linux-image-cloud-amd64": "6.1.1-2"},
}


@dataclass(frozen=True, slots=True)
class UnsignedSource(AptSource):
    def as_line(self) -> str:
        return f"deb [trusted=yes] {self.uri} {self.suite} {self.component}"


@pytest.fixture
def catalog(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Catalog:
    for suite, packages in MIRROR.items():
        for architecture in ("amd64", "arm64", "all"):
            (directory := tmp_path / f"dists/{suite}/main/binary-{architecture}").mkdir(parents=True)
            stanzas = (f"Package: {name}\nVersion: {one}\nArchitecture: all\n\n" for name, one in packages.items())
            (directory / "Packages").write_text("".join(stanzas) if architecture != "all" else "")
    sources = [UnsignedSource(f"file:{tmp_path}", suite, "main", None) for suite in MIRROR]
    monkeypatch.setattr(image_outdated, "sources_for", lambda _release: sources)
    return Catalog(tmp_path / "images")


def outdated(catalog: Catalog, *words: str) -> Result:
    return CliRunner().invoke(spare, ["image", "outdated", "-d", str(catalog.directory), *words])


@pytest.mark.slow
def test_updates_are_named_and_give_exit_code_3(catalog: Catalog) -> None:
    packages = {"python3": "3.11.2-1", "busybox-static": "1:1.35.0-4", "own.tool": "1"}
    old = put_image(catalog, "shop", age_s=9, packages=packages, kernel_package="linux-image-cloud-amd64 6.1.1+1")
    result = outdated(catalog, "-o", "json")
    assert result.exit_code == 3, result.output
    (document,) = json.loads(result.stdout)["images"]
    assert (document["image"], document["packages"], document["unknown"]) == (old.image_id, 4, ["own.tool"])
    assert [list(one.values()) for one in document["updates"]] == [
        ["linux-image-cloud-amd64", "6.1.1-1", "6.1.1-2", True],
        ["python3", "3.11.2-1", "3.11.2-1+b1", False],
    ]
    new = put_image(catalog, "shop", kernel_package="linux-image-cloud-amd64 6.1.1+2")
    result = outdated(catalog, "--security")
    assert (result.exit_code, result.stdout) == (0, f"{new.image_id}: no security update for its 3 packages\n")
    assert "updates for 2 of 4 packages, 1 of them for security" in outdated(catalog, old.image_id).stdout


@pytest.mark.slow
def test_a_missing_index_is_an_error_and_not_an_image_without_updates(catalog: Catalog, tmp_path: Path) -> None:
    assert "has no image" in outdated(catalog).stderr
    put_image(catalog, "shop")
    (tmp_path / "dists/bookworm-security").rename(tmp_path / "gone")
    result = outdated(catalog)
    assert (result.exit_code, result.stdout) == (1, "")
    assert "package lists cannot be fetched" in result.stderr


def test_a_security_update_counts_although_a_point_release_has_superseded_it(tmp_path: Path) -> None:
    installed = packages_of(put_image(Catalog(tmp_path), "shop").manifest)
    offers = {
        "python3": [Offer("3.11.2-1+deb12u2", True), Offer("3.11.2-1+deb12u10", False), Offer("3.11.2~rc1", False)]
    }
    (update,) = find_updates(installed, offers)
    assert (update.available, update.is_security) == ("3.11.2-1+deb12u10", True)
