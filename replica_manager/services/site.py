"""A site: a checked service description with its files and secrets, ready to be built."""

import json
import os
import tarfile
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from msgspec import structs

from exec_wrapper.protocol.description import DESCRIPTION_PATH
from images.build import build_definition
from images.catalog import Catalog, Image
from images.containers.cache import ContainerImage
from images.containers.configuration import resolve
from images.containers.fetch import open_container, source_label
from images.containers.tree import Tree
from images.errors import ImageCorrupt, RecipeInvalid
from images.java_agent.installation import JAVA_SESSIONS, has_jvm
from images.manifest import ContainerOrigin
from images.progress import Report
from images.recipe import ContainerLayer
from images.services.compiler import define_service
from images.services.gateway import (
    SETTINGS_FILE,
    GatewaySettings,
    gateway_settings,
    guest_rule,
    public_key,
    read_gateway_settings,
)
from images.services.schema import DESCRIPTION_FILE, TEMPLATES, ServiceDescription, template_names
from images.services.secrets import SECRETS_DIRECTORY_NAME, read_secret
from replica_manager.config.findings import ConfigError
from replica_manager.services import container_programs
from replica_manager.services.description_check import load_description
from replica_manager.services.verdict import Verdict, judge


@dataclass(frozen=True, slots=True)
class Site:
    """One installation of a service."""

    description: ServiceDescription
    directory: Path
    secrets_directory: Path
    cell_files: Sequence[Path] = ()
    """A build gets none of the keys that these name, or that a cell file in `directory` names."""

    def build(
        self,
        catalog: Catalog,
        report: Report = lambda _: None,
        *,
        is_refresh: bool = False,
        show_verdict: Callable[[Verdict], None] | None = None,
    ) -> Image:
        """Return the site's image. It is built unless the catalog has an image with the same inputs.

        `show_verdict` is called once the container's image, if any, is there, and before the build begins.

        Raises:
            ImageError: see `images.build.build`.
        """
        service, layer, image = self._with_image(catalog, report, is_refresh)
        if show_verdict:
            show_verdict(judge(self.description, self.secrets_directory, image))
        definition = define_service(service, self.directory, self.secrets_directory, layer, self.cell_files)
        return build_definition(definition, catalog, report, is_refresh=is_refresh)

    def resolved(self, catalog: Catalog) -> Site:
        """Return the site with what its description leaves to a container image filled in. Errors as for `build`."""
        return replace(self, description=self._with_image(catalog, lambda _: None, False)[0])

    def _with_image(
        self, catalog: Catalog, report: Report, is_refresh: bool
    ) -> tuple[ServiceDescription, ContainerLayer | None, ContainerImage | None]:
        service = self.description
        if (container := service.container) is None:
            return service, None, None
        image = open_container(
            container, self.directory, catalog, report, is_refresh=is_refresh, cell_files=self.cell_files
        )
        if obstacle := container_programs.obstacle(
            image, container, service.environment, [file.path for file in service.file]
        ):
            raise RecipeInvalid(obstacle, container_programs.REMEDY)
        origin = ContainerOrigin(source_label(container), image.digest)
        layer = ContainerLayer(origin, image.tree, image.size_mib, has_jvm(Tree(image.tree)))
        if layer.has_jvm:
            service = structs.replace(service, state=[*service.state, JAVA_SESSIONS])
        return resolve(service, image.config), layer, image

    def secret(self, name: str) -> str:
        """Return a secret; it exists once the site has been created or built."""
        return read_secret(self.secrets_directory, name)

    def gateway_settings(self) -> GatewaySettings:
        """Return the settings of the site's gateway.

        Raises:
            RecipeInvalid: the description has no rules, or a secret is missing or unusable.
        """
        if not self.description.has_rules:
            hint = "Add [mail], [[outside]], [[worker]] or [[daemon]] to the description, and build its image again."
            raise RecipeInvalid(f"The service {self.description.name} has no rules for a gateway.", hint)
        return gateway_settings(self.description, self.directory, self.secrets_directory)


def description_path(place: Path) -> Path:
    """Return the path of the service description, given either the file or its directory."""
    return place / DESCRIPTION_FILE if place.is_dir() else place


def open_site(place: Path | str, catalog: Catalog, cell_files: Sequence[Path] = ()) -> Site:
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
        return Site(description, directory, catalog.directory / ".secrets" / description.name, cell_files)
    return Site(description, directory, directory / SECRETS_DIRECTORY_NAME, cell_files)


def open_gateway(place: Path | str, catalog: Catalog) -> GatewaySettings:
    """Return the gateway's settings from a place as for `open_site`, or from what `write_gateway_settings` wrote.

    Raises:
        ConfigError: see `open_site`.
        RecipeInvalid: see `Site.gateway_settings` and `read_gateway_settings`.
    """
    if Path(place).suffix == ".json" or os.path.exists(Path(place, SETTINGS_FILE)):
        return read_gateway_settings(Path(place))
    return open_site(place, catalog).gateway_settings()


def gateway_of_cell(
    cell_file: Path, image: Image, catalog: Catalog, warn: Callable[[str], None] = lambda _: None
) -> GatewaySettings | None:
    """Return the settings of the gateway that belongs to a cell with this image, or None if it gets no gateway.

    They come from the description next to the cell file, or else from the shipped one with the image's name. No other
    place is searched, so that a test cell with a production image cannot send mail or make payments by accident.

    Raises:
        ConfigError: the description has errors.
        ImageError: a secret is unusable, or the image does not accept the site's signing key.
    """
    if not image.manifest.has_generic_adapter:
        return None
    built, path = _compiled_description(image), cell_file.with_name(DESCRIPTION_FILE)
    keys, rebuild = built.get("gateway_keys"), "Run `spare image build`, and roll the new image out."
    try:
        site = open_site(path, catalog)
    except ConfigError:
        if keys and path.exists():
            raise
        site = None  # A mistake in the description does not stop a cell that needs only its image.
    if site is None or site.description.name != image.name:
        site = open_site(image.name, catalog) if keys and image.name in template_names() else None
    has_rules = site is not None and site.description.has_rules
    if site is None or not (keys and has_rules):
        if keys:
            warn(f"The cell gets no gateway, because {path} has no rules for {image.name}. Mail waits, and calls fail.")
        elif has_rules:
            warn(f"The cell gets no gateway, because {image.image_id} was built without rules. {rebuild}")
        return None
    settings = site.gateway_settings()
    if public_key(settings.signing_key) not in keys:
        message = f"The image {image.image_id} does not accept the signing key in {site.secrets_directory}/gateway."
        raise RecipeInvalid(message, f"Restore the key with which it was built. Or: {rebuild}")
    if [asdict(guest_rule(rule)) for rule in settings.outside] != built["outside"]:
        warn(f"{image.image_id} was built with other [[outside]] rules. A call needs a rule in both. {rebuild}")
    return settings


def _compiled_description(image: Image) -> dict[str, Any]:
    """Return an image's `service.json` without checking its keys, since any release may have built the image."""
    try:
        with tarfile.open(image.rootfs_tar) as tar:
            member = next(entry for entry in tar if os.path.normpath(f"/{entry.name}") == str(DESCRIPTION_PATH))
            file = tar.extractfile(member)
            return dict(json.load(file)) if file else {}
    except (OSError, tarfile.TarError, StopIteration, ValueError) as error:
        hint = "Only the user who built the image can read it. If it is damaged, build it again."
        raise ImageCorrupt(f"The service description in {image.rootfs_tar} cannot be read.", hint) from error
