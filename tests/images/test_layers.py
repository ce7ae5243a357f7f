"""The catalogs of one machine share their layers."""

import os
import time
from pathlib import Path

from images.bootstrap import Workshop
from images.layers import SHARED_AGE_S_MAX, LayerStore
from images.progress import open_progress


def layer_of(root: Path, site: str, *, is_refresh: bool = False) -> str:
    """Return the name of the site that has built the layer which `site` gets."""
    progress = open_progress(site, 1, lambda _: None)
    with progress.step("packages"):
        store, workshop = (
            LayerStore(root / site, is_refresh, root / "shared"),
            Workshop(root, root / "log", 0, progress),
        )
        return store._get("base", (), lambda target: target.write_text(site), workshop).read_text()


def test_a_site_adopts_a_recent_layer_and_then_keeps_it(tmp_path: Path) -> None:
    assert [layer_of(tmp_path, site) for site in "ab"] == ["a", "a"]
    os.utime(next((tmp_path / "shared").glob("*.tar")), (0, time.time() - 60))
    assert layer_of(tmp_path, "c", is_refresh=True) == "c"
    assert [layer_of(tmp_path, site) for site in "abd"] == ["a", "a", "c"]


def test_an_old_or_damaged_layer_is_built_again(tmp_path: Path) -> None:
    layer_of(tmp_path, "a")
    (shared,) = (tmp_path / "shared").glob("*.tar")
    os.utime(shared, (0, time.time() - SHARED_AGE_S_MAX))
    assert layer_of(tmp_path, "b") == "b"
    shared.write_text("damaged")
    assert layer_of(tmp_path, "c") == "c"


def test_a_build_needs_no_usable_cache(tmp_path: Path) -> None:
    (tmp_path / "shared").touch()
    assert [layer_of(tmp_path, site) for site in "ab"] == ["a", "b"]
