"""A drill's probe looks like the request of a client of the site."""

from pathlib import Path

from images.catalog import Catalog
from replica_manager.server.control.drills.drill import probe_request
from tests.images.image_directories import put_image


def test_a_probe_names_the_site_if_its_image_does(tmp_path: Path) -> None:
    new, old = put_image(Catalog(tmp_path), "new", url="https://shop.example:8443"), put_image(Catalog(tmp_path), "old")
    lines = probe_request("/a", tmp_path / new.image_id).splitlines()
    assert {b"GET /a HTTP/1.1", b"Host: shop.example:8443", b"X-Forwarded-Proto: https"} <= set(lines)
    for directory in (tmp_path / old.image_id, tmp_path):
        assert b"Host: localhost" in probe_request("/", directory).splitlines()
