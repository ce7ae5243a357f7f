"""Compares the time of a request on two images of one example service. It needs root.

    python -m benchmarks.sites.image_costs container
    python -m benchmarks.sites.image_costs wordpress-5108dfdbb99c

`container` compares Django in a container image with Django from packages. The container has the same files, but
runs as such images do: gunicorn listens on TCP without nginx, and reaches PostgreSQL by TCP. Any other argument is an
earlier build of an example in the catalog, with which a build from this working copy is compared.
"""

import argparse
import subprocess
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Final

from msgspec import structs

from benchmarks.sites.container_build import write_layout
from benchmarks.sites.overhead import compare_images, summarize
from images.catalog import Catalog, Image
from images.container_root import sandbox_root
from images.services.schema import SERVICE_USER, Container, Database, Step
from replica_manager.services.site import Site, open_site

_COPIED: Final = ("bin", "etc", "lib", "lib64", "sbin", "usr")
_LEFT_OUT: Final = ("etc/spare", "usr/local/lib/spare*", "usr/lib/postgresql", "libLLVM*")
_SERVE_UPLOADS: Final = """\
cat >> /srv/project/urls.py << END
from django.views.static import serve
urlpatterns.append(path("media/<path:path>", serve, {"document_root": "/var/lib/django/media"}))
END
"""


def main() -> None:
    """Print the medians of both times, and the median of their ratios."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("others", nargs="+", metavar="container|IMAGE")
    parser.add_argument("--images", type=Path, default=Path("var/images"), help="the catalog")
    parser.add_argument("--rounds", type=int, default=10)
    options = parser.parse_args()
    catalog = Catalog(options.images.absolute())
    for other in options.others:
        site = open_site("django" if other == "container" else other.rpartition("-")[0], catalog)
        own = site.build(catalog)
        images = (own, _in_container(site, own, catalog)) if other == "container" else (catalog.resolve(other), own)
        found = summarize(compare_images(site, catalog, images, options.rounds))
        times = f"{images[0].image_id} {found['alone_ms']} ms, {images[1].image_id} {found['wrapped_ms']} ms"
        sys.stdout.write(f"{times}: ratio {found['ratio']} in {found['requests']} requests\n")


def _in_container(site: Site, image: Image, catalog: Catalog) -> Image:
    service = site.description
    assert service.gunicorn is not None, "the example uses this preset"
    with tempfile.TemporaryDirectory(dir=catalog.directory.parent) as work:
        layer, exclusions = Path(work, "layer"), (f"--exclude={pattern}" for pattern in _LEFT_OUT)
        subprocess.run(["tar", "-cf", layer, *exclusions, *_COPIED], cwd=sandbox_root(catalog, image), check=True)
        container = Container(
            image=write_layout(layer),
            command=["gunicorn", "--bind", "0.0.0.0:8000", service.gunicorn.app],
            user=SERVICE_USER,
            directory=service.gunicorn.directory,
            port=8000,
        )
        steps = [Step("serving uploads", _SERVE_UPLOADS, before_start=True), *service.step]
        described = structs.replace(
            service,
            name="django-container",
            container=container,
            gunicorn=None,
            postgresql=Database("django", user="django", trust=True, host="db"),
            environment={**service.environment, "PGHOST": "db", "PGUSER": "django"},
            packages=[],
            step=[structs.replace(step, user=step.user or "root") for step in steps],
        )
        return replace(site, description=described).build(catalog)


if __name__ == "__main__":
    main()
