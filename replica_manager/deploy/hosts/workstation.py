"""Finds the package, images and files on the workstation, and builds missing images."""

import io
import stat
import tarfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from email.parser import BytesHeaderParser
from pathlib import Path

from msgspec.structs import replace

from images.approval_files import APPROVALS, SUFFIX
from images.build import build
from images.catalog import Catalog, open_image
from images.errors import ImageNotApproved, ImageUnknown
from images.manifest import file_digest
from images.programs import resolve_program, verify_program
from images.progress import BuildProgress
from images.recipe import VARIANT_SEPARATOR, recipe_names
from images.releases import require_supported
from images.services.schema import DESCRIPTION_FILE, template_names
from replica_manager.config.loader import parse, read_text
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.facts import Copy, Package, Request, Supplies, Survey
from replica_manager.deploy.hosts.layout import import_file, referenced_files
from replica_manager.hypervisor.boot_image import runs_command, supported_image
from replica_manager.services.site import open_site
from replica_manager.system.directories import data_directory
from replica_manager.system.path_checks import complete_glob
from replica_manager.system.release import DISTRIBUTION

_AR_MAGIC, _AR_HEADER_BYTES = b"!<arch>\n", 60
_CONTROL_BYTES_MAX = 16 * 1024 * 1024


def find_package(request: Request) -> Package | None:
    """Return the package that the request names, or else the newest one in the usual places.

    Raises:
        DeployError: the file is not a package of SPARE.
    """
    if request.package:
        return read_package(Path(request.package))
    places = (Path(request.cell_file).parent, Path("dist"), Path(__file__).parents[3] / "dist")
    found = [path for place in places for path in place.glob(f"{DISTRIBUTION}_*.deb")]
    return read_package(max(found, key=lambda path: path.stat().st_mtime)) if found else None


def read_package(path: Path) -> Package:
    """Read the control file of a package without dpkg, which a workstation may lack. Source: deb(5).

    Raises:
        DeployError: the file is not a package of SPARE.
    """
    try:
        with path.open("rb") as file:
            if file.read(len(_AR_MAGIC)) != _AR_MAGIC:
                raise ValueError("it is not a Debian package")
            for _ in ("debian-binary", "control.tar"):
                size = int(file.read(_AR_HEADER_BYTES)[48:58])
                content = file.read(min(size + size % 2, _CONTROL_BYTES_MAX))[:size]
        with tarfile.open(fileobj=io.BytesIO(content)) as archive:
            control = archive.extractfile("./control")
            fields = BytesHeaderParser().parsebytes(control.read() if control else b"")
        if fields["Package"] != DISTRIBUTION:
            raise ValueError(f"it is the package {fields['Package']}")
    except (OSError, ValueError, KeyError, EOFError, tarfile.TarError) as error:
        cause = error.strerror if isinstance(error, OSError) else error
        raise DeployError(f"{path} cannot be deployed: {cause}", "build the package with `make deb`") from error
    version, build, architecture = fields["Version"], fields.get("Spare-Build", ""), fields["Architecture"]
    return Package(str(path.resolve()), version, build, architecture, "Spare-Slots" in fields)


def catalog_directory(request: Request, config: Config) -> Path:
    """Return the workstation's image catalog.

    It is the requested one, or else `image_dir`. If that does not exist, a catalog in the data directory is preferred.
    """
    if request.images:
        return Path(request.images).resolve()
    own, shared = Path(config.hypervisor.image_dir), data_directory().absolute() / "images"
    return shared if shared.is_dir() and not own.is_dir() else own


def gather(survey: Survey, catalog: Path) -> Supplies:
    """Return all supplies but the keys. Nothing is changed.

    Raises:
        DeployError, ImageError: a file is missing, or an image is not approved or too old.
    """
    if not (survey.request.discard_state or survey.request.prepares_upgrade):
        _require_supported_domains(survey, catalog)
    config, there = survey.config, Path(survey.config.hypervisor.image_dir)
    entries = sorted(catalog.glob("[a-z]*-*")) if catalog.is_dir() else []
    approvals = complete_glob(catalog / APPROVALS, f"[!.]*{SUFFIX}") if config.approval.public_key else []
    chosen = {server.id: _choose_image(survey, catalog, server.id, server.image) for server in config.server}
    with_second = [server for server in config.server if server.second_image]
    second = {server.id: _choose_image(survey, catalog, server.id, server.second_image) for server in with_second}
    return Supplies(
        package=find_package(survey.request),
        images={path.name: Copy(str(path), str(there / path.name), _mode(path)) for path in entries},
        chosen_images={server: image for server, image in chosen.items() if image},
        second_images={server: image for server, image in second.items() if image},
        approvals=[Copy(str(path), str(there / APPROVALS / path.name), "0644") for path in approvals],
        files=list(_files(survey)),
        is_description_newer=any(_is_outdated(survey, catalog / image) for image in chosen.values() if image),
    )


def _require_supported_domains(survey: Survey, catalog: Path) -> None:
    """Refuse a cell that runs too old an image, whichever one its file selects. A server that may lie is not enough."""
    counts = Counter(
        image
        for member in survey.members
        for image in {domain.image for domain in survey.status_of(member).own_domains if domain.role != "retired"}
    )
    for image in Catalog(catalog).list():
        if counts[image.image_id] >= survey.model.confirmations:
            require_supported(image)


def _is_outdated(survey: Survey, image: Path) -> bool:
    """Return whether the description of `image` is newer. A build that finds the same inputs also renews its time."""
    path = Path(survey.request.cell_file).with_name(DESCRIPTION_FILE)
    values, _ = parse(read_text(path))
    is_its_own = values.get("name") == image.name.rpartition("-")[0]
    return is_its_own and path.stat().st_mtime > image.stat().st_mtime


def _mode(path: Path) -> str:
    return f"{stat.S_IMODE(path.stat().st_mode) & 0o755:04o}"


def _choose_image(survey: Survey, catalog: Path, server: int, wanted: str) -> str:
    """Return the `NAME-DIGEST` that `wanted` selects for `server` in `catalog`; empty if there is none."""
    config = replace(survey.config, hypervisor=replace(survey.config.hypervisor, image_dir=str(catalog)))
    try:
        if runs_command(config):
            return resolve_program(catalog, wanted).image_id if wanted else ""
        return supported_image(config, server, wanted).image_id
    except ImageUnknown:
        return ""
    except ImageNotApproved:
        if survey.serving and not (survey.request.discard_state or survey.request.prepares_upgrade):
            return ""  # the cell keeps the images that it has
        raise


def _files(survey: Survey) -> Iterator[Copy]:
    request = survey.request
    for relative in referenced_files(survey.config):
        source, target = Path(request.cell_file).resolve().parent / relative, survey.names.cell_file.parent / relative
        if source.is_file():
            is_key = str(target) == survey.config.http.tls_key
            yield Copy(str(source), str(target), "0600" if is_key else _mode(source), file_digest(source))
        elif not all(str(target) in survey.hosts[server.host].digests for server in survey.config.server):
            message = f"the cell file refers to {source}, which does not exist"
            raise DeployError(message, "create it, or correct the path")
    if request.state_file:
        source = Path(request.state_file).resolve()
        yield Copy(str(source), import_file(survey.config), "0600", file_digest(source))


def build_images(survey: Survey, catalog: Path, names: Sequence[str], report: Callable[[str], None]) -> None:
    """Build images from the service description next to the cell file, or from a shipped one.

    Raises:
        DeployError, ImageError: an image cannot be built.
    """

    def show(progress: BuildProgress) -> None:
        report(f"building {progress.image_name}: {progress.step_index}/{progress.step_count} {progress.title}")

    file, images = Path(survey.request.cell_file), Catalog(catalog)
    own = open_site(file.parent, images, [file]) if file.with_name(DESCRIPTION_FILE).exists() else None
    for name in names:
        if runs_command(survey.config):
            resolve_program(catalog, name)  # raises, with the command that adds it
        elif own is not None and own.description.name == name:
            own.build(images, show)
        elif name.partition(VARIANT_SEPARATOR)[0] in recipe_names():
            build(name, images, show)
        elif name in template_names():
            open_site(name, images).build(images, show)
        else:
            raise DeployError(f"{catalog} has no image {name}", "build it, or name its catalog with --images")


def verify_image(config: Config, directory: Path) -> None:
    """Check an image against its digest.

    Raises:
        ImageCorrupt: a file differs.
    """
    if runs_command(config):
        verify_program(resolve_program(directory.parent, directory.name))
    else:
        Catalog(directory.parent).verify(open_image(directory))
