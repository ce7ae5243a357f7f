"""A site: a checked service description with its files and secrets, ready to be built."""

import os
from dataclasses import dataclass
from pathlib import Path

from images.build import build_definition
from images.catalog import Catalog, Image
from images.errors import RecipeInvalid
from images.progress import Report
from images.services.compiler import define_service
from images.services.gateway import SETTINGS_FILE, GatewaySettings, gateway_settings, read_gateway_settings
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

    def gateway_settings(self) -> GatewaySettings:
        """Return the settings of the site's gateway.

        Raises:
            RecipeInvalid: the description has no rules, or a secret is missing or unusable.
        """
        if not self.description.has_rules:
            hint = "Add [mail], [[outside]] or [[worker]] to the description, and build its image again."
            raise RecipeInvalid(f"The service {self.description.name} has no rules for a gateway.", hint)
        return gateway_settings(self.description, self.directory, self.secrets_directory)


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


def open_gateway(place: Path | str, catalog: Catalog) -> GatewaySettings:
    """Return the gateway's settings from a place as for `open_site`, or from what `write_gateway_settings` wrote.

    Raises:
        ConfigError: see `open_site`.
        RecipeInvalid: see `Site.gateway_settings` and `read_gateway_settings`.
    """
    if Path(place).suffix == ".json" or os.path.exists(Path(place, SETTINGS_FILE)):
        return read_gateway_settings(Path(place))
    return open_site(place, catalog).gateway_settings()
