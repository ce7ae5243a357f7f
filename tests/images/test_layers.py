"""The catalogs of one machine share their layers."""

import hashlib
import io
import os
import tarfile
import time
from pathlib import Path

import pytest

from images import layers
from images.bootstrap import Workshop
from images.layers import SHARED_AGE_S_MAX, LayerStore
from images.progress import open_progress
from images.services.compiler import define_service
from images.services.schema import Php, ServiceDescription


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


@pytest.mark.parametrize(
    ("path", "mode", "text", "is_secret"),
    [
        ("etc/ssh/ssh_host_rsa_key", 0o600, "a", True),
        ("etc/closed/cookie", 0o644, "a", True),
        ("etc/app/tls.pem", 0o644, "-----BEGIN PRIVATE KEY-----", True),
        ("etc/app/settings", 0o644, "a", False),
        ("etc/shipped", 0o600, "a", False),
        ("etc/ssl/private/ssl-cert-snakeoil.key", 0o640, "a", False),  # The build deletes it.
    ],
)
def test_two_sites_never_get_the_same_generated_key(tmp_path, monkeypatch, path, mode, text, is_secret):
    def install(_release, _packages, target, _workshop):
        content = text.encode() + os.urandom(16)
        checksums = hashlib.md5(content if path == "etc/shipped" else b"").hexdigest().encode()
        with tarfile.open(target, "w") as tar:
            closed = tarfile.TarInfo("./etc/closed")
            closed.type, closed.mode = tarfile.DIRTYPE, 0o750
            tar.addfile(closed)
            for name, bits, data in ((path, mode, content), ("var/lib/dpkg/info/a.md5sums", 0o644, checksums)):
                entry = tarfile.TarInfo(f"./{name}")
                entry.mode, entry.size = bits, len(data)
                tar.addfile(entry, io.BytesIO(data))

    def base(site, catalog):
        definition = define_service(ServiceDescription("shop", php=Php("/srv")), tmp_path, tmp_path / site)
        progress = open_progress(site, 1, lambda _: None)
        with progress.step("packages"):
            store = LayerStore(tmp_path / catalog, False, tmp_path / "shared")
            return store.base(definition, Workshop(tmp_path, tmp_path / "log", 0, progress)).read_bytes()

    with monkeypatch.context() as earlier_release:
        monkeypatch.setattr(layers, "bootstrap_base", install)
        earlier_release.setattr(layers, "generated_secrets", lambda *_, **__: [])
        cached = base("old", "one")
    first = base("a", "one")
    assert base("a", "one") == first
    assert len({cached, first, base("b", "one"), base("c", "two")}) == (4 if is_secret else 1)
