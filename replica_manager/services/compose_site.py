"""Creates the files of a new site from a compose project or a container image. `compose` does the conversion."""

import os
import shlex
import shutil
import stat
import tomllib
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from images.catalog import Catalog
from images.containers.cache import ContainerImage
from images.containers.configuration import resolve
from images.containers.dockerfile import Context
from images.containers.fetch import open_container
from images.errors import ImageError, RecipeInvalid
from images.progress import Report
from images.services.schema import DESCRIPTION_FILE, ServiceDescription
from images.services.secrets import SECRETS_DIRECTORY_NAME
from replica_manager.config.schema import HypervisorSection
from replica_manager.services import container_programs
from replica_manager.services.compose.conversion import Choices, convert, render
from replica_manager.services.compose.draft import Draft
from replica_manager.services.compose.mounts import add_file_imports, add_image_volumes
from replica_manager.services.compose.notes import Note, Notes, Refusal
from replica_manager.services.compose.passwords import Passwords
from replica_manager.services.compose.project import Project, read_project
from replica_manager.services.compose.roles import image_of
from replica_manager.services.description_check import CELL_FILE, check_description, load_description
from replica_manager.services.errors import ServiceError
from replica_manager.services.evidence import Fact
from replica_manager.services.new_site import NewSite, cell_name, container_cell, require_absent, with_swap
from replica_manager.services.verdict import escape_unprintable, judge
from replica_manager.system.manual import locate_pages

_FILE_MIB_MAX: Final = 4
"""Compose files, `.env` files, secrets and scripts are read into memory."""


class HostFiles:
    """This machine's files, as `compose.project.Files`."""

    def read(self, path: str) -> bytes:
        try:
            status = os.stat(path)
            if path != os.devnull and (not stat.S_ISREG(status.st_mode) or status.st_size > _FILE_MIB_MAX << 20):
                raise Refusal(f"{path} is not a regular file of at most {_FILE_MIB_MAX} MiB; name another one")
            return Path(path).read_bytes()
        except FileNotFoundError:
            raise Refusal(f"there is no file {path}; create it, or correct the path") from None
        except OSError as error:
            raise Refusal(f"{path} cannot be read ({error.strerror}); check the path and its permissions") from None

    def is_file(self, path: str) -> bool:
        return os.path.isfile(path)

    def is_directory(self, path: str) -> bool:
        return os.path.isdir(path)

    def names(self, path: str) -> list[str]:
        return sorted(os.listdir(path)) if os.path.isdir(path) and os.access(path, os.R_OK) else []


@dataclass(frozen=True, slots=True)
class Origin:
    """What is converted: compose files, the directory that has them, or else one image."""

    paths: Sequence[Path]
    shell: Mapping[str, str]
    env_files: Sequence[Path] = ()
    profiles: Sequence[str] = ()
    image: str = ""


def create_compose_site(
    directory: Path,
    origin: Origin,
    choices: Choices,
    driver: str,
    progress: Report | None,
    adapt: Callable[[str], str] = str,
    url: str = "",
) -> tuple[NewSite, str]:
    """Write a description, a cell file and secrets into `directory`. Return them, and a report for the operator.

    `progress` follows the download of the image. If it is None, the image is not fetched. `adapt` and `url` are as
    for `create_site`.

    Raises:
        ServiceError: the project cannot be converted, or a file exists. The message has all causes.
        OSError: the directory cannot be written. In both cases, nothing is left behind.
    """
    require_absent([directory / DESCRIPTION_FILE, directory / CELL_FILE])
    notes, name = Notes(), cell_name(directory, "site")
    project = _read(origin, name, notes)
    draft = convert(project, name, str(directory.resolve()), choices, notes) if project.services else None
    _require_no_refusal(project, notes)
    assert draft is not None
    cell = container_cell(name, driver, f"127.0.0.1:{urlsplit(draft.description['url']).port or 80}", adapt)
    cell = locate_pages(with_swap(cell, draft.description["memory_mib"]))
    settings = tomllib.loads(cell)
    if url:
        _set_url(draft, url)
    with ExitStack() as undo:
        image = _examine(draft, settings["hypervisor"].get("image_dir", HypervisorSection().image_dir), progress, undo)
        _require_no_refusal(project, notes)
        files = _write_site(directory, draft, cell, undo)
        for finding in check_description(directory / DESCRIPTION_FILE):
            text = f"{finding.message}; {finding.suggestion or 'change the compose file'}"
            notes.add("refused" if finding.severity == "error" else "check", draft.application, finding.path, text)
        _require_no_refusal(project, notes)
        service = load_description(directory / DESCRIPTION_FILE)
        _refuse_exposed_files(draft, service, directory)
        _require_no_refusal(project, notes)
        verdict = judge(service, directory / SECRETS_DIRECTORY_NAME, image, [] if image else [_base_fact(draft)])
        undo.pop_all()
    add_file_imports(draft)
    report = _report(draft, origin) + f"{verdict.render()}\n\n"
    site = NewSite(files, draft.description["url"], has_gateway="gateway" in settings, keeps_server=service.is_kept)
    return site, report


def _refuse_exposed_files(draft: Draft, service: ServiceDescription, directory: Path) -> None:
    """Refuse the project's secrets and variables in a build's context. Only the project knows all of their names."""
    if service.container is None or service.container.build is None:
        return
    context = Context(service.container, directory)
    secrets = [secret["file"] for secret in draft.project.resources["secrets"].values() if "file" in secret]
    for path in (Path(name).resolve() for name in (*draft.project.variable_files, *secrets)):
        if path.is_file() and context.has_unasked(path):
            name = path.relative_to(context.directory)
            advice = f"would get {name}; add it to .dockerignore, or write !{name} there if the build needs it"
            draft.notes.add("refused", draft.application, "build", advice)


def _set_url(draft: Draft, url: str) -> None:
    draft.description["url"] = url
    advice = f"if the application has a setting for its own URL or its allowed hosts, adapt that to {url}"
    draft.notes.add("check", draft.application, "environment", advice)


def _read(origin: Origin, name: str, notes: Notes) -> Project:
    if origin.image:
        services = {name: {"image": origin.image, "environment": {}}}
        return Project(name, os.getcwd(), services, {}, [], [], set(), set(), [], HostFiles())
    paths, env_files = ([Path(os.path.abspath(path)) for path in given] for given in (origin.paths, origin.env_files))
    return read_project(paths, HostFiles(), origin.shell, notes, env_files, origin.profiles)


def _examine(draft: Draft, image_dir: str, progress: Report | None, undo: ExitStack) -> ContainerImage | None:
    """Report now what the build would find in the image, and return the image, if it can be fetched."""
    name, notes = draft.application, draft.notes
    later = "was not examined; if it declares volumes that the project does not mount, import their data too"
    if progress is None or "image" not in draft.description["container"]:
        notes.add("check", name, "image", later)
        return None
    values = {key: value for key, value in draft.description.items() if key in ("name", "container", "environment")}
    service = msgspec.convert(values, ServiceDescription)
    assert service.container is not None
    site, image = Path(draft.site), None
    _make_directory(site, 0o777, undo)
    try:
        catalog = _catalog(site / image_dir, undo)
        image = open_container(service.container, site, catalog, progress)
        replaced = [file["path"] for file in draft.description.get("file", [])]
        if obstacle := container_programs.obstacle(image, service.container, service.environment, replaced):
            notes.refuse_alone(name, "image", f"{obstacle} {container_programs.REMEDY}")
        else:
            # The build may add a volume for sessions. The old container has no such directory to copy.
            declared = replace(service.container, volumes=list(image.config.volumes))
            add_image_volumes(
                draft, resolve(replace(service, container=declared), image.config).state, image.config.volumes
            )
    except RecipeInvalid as error:
        hint = "Name it with --port." if "`port`" in error.hint else error.hint
        notes.add("check" if hint.startswith("Set ") else "refused", name, "image", f"{error} {hint}")
    except (ImageError, OSError) as error:
        notes.add("check", name, "image", f"{later}. {' '.join(str(error).split())}")
    return image


def _base_fact(draft: Draft) -> Fact:
    """Return what the verdict knows of an image that was not fetched."""
    base = image_of(draft.project, draft.project.services[draft.application]).repository
    return Fact("base", base, f"{draft.application} is based on the image {base}")


def _require_no_refusal(project: Project, notes: Notes) -> None:
    if refusals := notes.of("refused"):
        places = {note[1:3] for note in refusals}  # An unset variable often explains a refusal of the same key.
        lines = _lines([*refusals, *(note for note in notes.of("check") if note[1:3] in places)], Passwords(project))
        message = "\n".join(["the project cannot be converted; nothing was written.", *lines])
        raise ServiceError(message, "See docs/serve/compose.md#what-is-refused.")


def _catalog(directory: Path, undo: ExitStack) -> Catalog:
    """Return the catalog that the site's build will use, so that its image is fetched only once."""
    _make_directory(directory.parent, 0o777, undo)
    if not directory.exists():
        directory.mkdir()
        undo.callback(shutil.rmtree, directory)
    return Catalog(directory)


def _make_directory(directory: Path, mode: int, undo: ExitStack) -> None:
    if not directory.is_dir():
        _make_directory(directory.parent, 0o777, undo)
        directory.mkdir(mode)
        undo.callback(directory.rmdir)


def _write_site(directory: Path, draft: Draft, cell: str, undo: ExitStack) -> tuple[Path, ...]:
    description, secrets = draft.description, directory / SECRETS_DIRECTORY_NAME
    description = dict(description)
    description["container"] = description["container"] | {"daemons": True}
    contents = {directory / DESCRIPTION_FILE: render(description).encode(), directory / CELL_FILE: cell.encode()}
    contents |= {secrets / file: content for file, content in draft.passwords.files.items()}
    require_absent(contents)
    ignored = {} if os.path.lexists(secrets / ".gitignore") else {secrets / ".gitignore": b"*\n"}
    _make_directory(secrets, 0o700, undo)
    for path, content in (contents | ignored).items():
        mode = 0o600 if path.parent == secrets else 0o666
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            undo.callback(path.unlink)
            file.write(content)
    return tuple(contents)


def _lines(notes: list[Note], passwords: Passwords) -> list[str]:
    return [escape_unprintable(locate_pages(f"  {passwords.redact(str(note))}")) for note in notes]


def _report(draft: Draft, origin: Origin) -> str:
    notes = draft.notes
    parts = {
        "Read:": [f"  {escape_unprintable(os.path.relpath(path))}" for path in draft.project.sources],
        "Converted:": _lines(notes.of("converted"), draft.passwords),
        "Dropped:": _lines(notes.of("dropped"), draft.passwords),
        "Check:": _lines(notes.of("check"), draft.passwords),
        "Existing data is not copied. To move it in, run this instead of the first `spare deploy`:": [
            f"  {escape_unprintable(step)}" for step in _import_steps(draft, origin)
        ],
    }
    return "".join("\n".join([title, *lines, "\n"]) for title, lines in parts.items() if lines)


def _import_steps(draft: Draft, origin: Origin) -> list[str]:
    if not draft.imports:
        return []
    load = shlex.join(["spare", "service", "import", *draft.imports])
    if origin.image:
        return [f"{load}  # after you have copied the volumes there"]
    words = ["docker", "compose"]
    for option, paths in (("-f", draft.project.compose_files), ("--env-file", origin.env_files)):
        words += [word for path in paths for word in (option, draft.relative(os.path.abspath(path)))]
    compose = shlex.join([*words, *(f"--profile={profile}" for profile in origin.profiles)])
    copies = [f"old {note.text}" for note in draft.notes.of("data")]
    return [
        f'old() {{ {compose} "$@"; }}',
        f"old stop {shlex.join(draft.writers)}",
        "mkdir -m 700 old-data",
        *copies,
        load,
    ]
