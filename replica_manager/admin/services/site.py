"""A site: a checked service description with its files and secrets, ready to be built."""

from dataclasses import dataclass
from pathlib import Path

from images.build import build_definition
from images.catalog import Catalog, Image
from images.progress import Report
from images.services.compiler import define_service
from images.services.schema import DESCRIPTION_FILE, TEMPLATES, ServiceDescription, template_names
from images.services.secrets import SECRETS_DIRECTORY_NAME, read_secret
from replica_manager.admin.services.description_check import load_description


@dataclass(frozen=True, slots=True)
class Site:
    """One installation of a service."""

    description: ServiceDescription
    directory: Path
    secrets_directory: Path

    def build(self, catalog: Catalog, report: Report = lambda _: None, *, is_refresh: bool = False) -> Image:
        """Return the site's image. It is built unless the catalog has an image with the same inputs.

        Raises:
            ImageError: see `images.build.build`.
        """
        definition = define_service(self.description, self.directory, self.secrets_directory)
        return build_definition(definition, catalog, report, is_refresh=is_refresh)

    def secret(self, name: str) -> str:
        """Return a secret; it exists once the site has been created or built."""
        return read_secret(self.secrets_directory, name)


def description_path(place: Path) -> Path:
    """Return the path of the service description, given either the file or its directory."""
    return place / DESCRIPTION_FILE if place.is_dir() else place


def open_site(place: Path | str, catalog: Catalog) -> Site:
    """Return the site at `place`: a description, its directory, or (as `str`) the name of a shipped description.

    A site keeps its secrets next to its description. The secrets of a shipped description are in the catalog.

    Raises:
        ConfigError: the description is missing or has errors; `findings` lists all of them.
    """
    is_name = isinstance(place, str) and place in template_names()
    path = description_path(TEMPLATES / place if is_name else Path(place))
    description = load_description(path)
    directory = path.parent.resolve()
    if directory.parent == TEMPLATES.resolve():
        return Site(description, directory, catalog.directory / ".secrets" / description.name)
    return Site(description, directory, directory / SECRETS_DIRECTORY_NAME)
