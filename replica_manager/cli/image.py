"""`spare image build|list|show|verify|outdated|prune`. The group's other commands are in the `image_*` modules."""

import contextlib
import shutil
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click
lazy import msgspec

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.image_approval import approve, history, keygen, revoke
from replica_manager.cli.image_roll import add, reject, roll
from replica_manager.cli.options import DEFAULT_FILE, Settings, config_option, output_option, plan_options
from replica_manager.cli.output import bytes_text, console, inert, print_json, table
from replica_manager.cli.questions import confirm_plan
from replica_manager.protocol.image_sets import images_in
from replica_manager.system.directories import LOCAL, data_directory
from replica_manager.system.manual import locate_pages
lazy from images.build import build as build_image
lazy from images.catalog import Catalog, Image
lazy from images.containers import cache
lazy from images.errors import ImageError
lazy from images.programs import Program, list_programs, resolve_program, verify_program
lazy from images.progress import BuildProgress
lazy from images.recipe import VARIANT_SEPARATOR, recipe_names
lazy from images.services.schema import DESCRIPTION_FILE, template_names
lazy from replica_manager.admin.cell_view import look_at_servers
lazy from replica_manager.admin.connections import is_all_local
lazy from replica_manager.admin.fault_model import fault_model
lazy from replica_manager.admin.local_catalog import local_catalog
lazy from replica_manager.cli.image_outdated import default_images, show_updates
lazy from replica_manager.config.loader import load
lazy from replica_manager.config.paths import CellPaths
lazy from replica_manager.config.schema import Config
lazy from replica_manager.deploy.catalog_users import other_users, require_known_images
lazy from replica_manager.deploy.machine.former_state import require_settled
lazy from replica_manager.deploy.machine.up import has_served
lazy from replica_manager.hypervisor.boot_image import boot_image, open_catalog, runs_command
lazy from replica_manager.hypervisor.lxc.container_disk import base_of_container_disk
lazy from replica_manager.hypervisor.qemu.disk_overlay import backing_file
lazy from replica_manager.protocol.control_errors import ControlUnavailable
lazy from replica_manager.server.domains.disks import DomainStorage
lazy from replica_manager.services.description_check import check_description
lazy from replica_manager.services.site import description_path, open_site
lazy from replica_manager.services.verdict import Verdict

DEFAULT_DIRECTORY = LOCAL / "images"
"""The image directory of a checkout. See `data_directory` for other places."""
SILENCE_MS_MAX = 10_000
"""Interval of progress lines for a running build step when standard error is not a terminal."""

directory_option = click.option(
    "-d",
    "--directory",
    type=click.Path(path_type=Path, file_okay=False),
    help="Image directory.  [default: image_dir of the configuration, or images in the data directory]",
)


@click.group()
def image() -> None:
    """Build, approve and roll out domain images."""


for _command in (keygen, approve, revoke, history, roll, reject, add):
    image.add_command(_command)


@image.command()
@click.argument("recipe", required=False)
@click.option("--variant", help="Variant of the recipe. Same as RECIPE+VARIANT.")
@click.option(
    "--refresh", is_flag=True, help="Rebuild with the newest packages and container image, even if the image exists."
)
@directory_option
@config_option
@output_option
@click.pass_obj
def build(
    settings: Settings, recipe: str | None, variant: str | None, refresh: bool, directory: Path | None, output: str
) -> int:
    """Build an image, unless it is already in the catalog.

    RECIPE is a service description (a TOML file, or a directory with service.toml), or the name of a recipe or an
    example service. Write ./NAME for a directory that has the name of a recipe. Without RECIPE, lists the recipes and
    examples.
    """
    if recipe is None:
        click.echo("recipes: " + ", ".join(recipe_names()))
        click.echo("services: " + ", ".join(template_names()))
        return ExitCode.OK
    place, verdicts = _service_place(recipe), []

    def show_verdict(verdict: Verdict) -> None:
        verdicts.append(asdict(verdict))
        if verdict.objections or verdict.examined != "description":
            click.echo(verdict.render(), err=True)

    if place is None:
        built = build_image(recipe, _catalog(settings, directory), ProgressLine().show, variant, is_refresh=refresh)
    elif variant is not None:
        raise click.UsageError("A service description has no variants.")
    else:
        catalog = site_catalog(settings, directory, place)
        site = open_site(place, catalog, settings.cell_files)
        if isinstance(place, Path):
            for finding in check_description(path := description_path(place)):
                click.echo(finding.render(str(path)), err=True)
        built = site.build(catalog, ProgressLine().show, is_refresh=refresh, show_verdict=show_verdict)
    if output == "json":
        print_json({"image": _document(built), "verdict": verdicts[0] if verdicts else None})
    else:
        click.echo(built.image_id)
    return ExitCode.OK


@image.command("list")
@directory_option
@config_option
@output_option
@click.pass_obj
def list_images(settings: Settings, directory: Path | None, output: str) -> int:
    """List the images in the catalog.

    Images with the same name are listed newest first.
    """
    catalog = _catalog(settings, directory)
    documents = [*map(_document, catalog.list()), *map(_program_document, list_programs(catalog.directory))]
    if output == "json":
        print_json({"images": documents})
        return ExitCode.OK
    rows = [
        [
            document["image"],
            document["release"] or None,
            f"{document['memory_mib']} MiB" if document["memory_mib"] else None,
            bytes_text(document["bytes"]),
            document["note"],
        ]
        for document in documents
    ]
    columns = ("IMAGE", "RELEASE", "MEMORY", "SIZE", "")
    console().print(table(columns, rows, right=("MEMORY", "SIZE"), optional=("SIZE", "RELEASE", "MEMORY")))
    return ExitCode.OK


@image.command()
@click.argument("name", metavar="IMAGE")
@directory_option
@config_option
@output_option
@click.pass_obj
def show(settings: Settings, name: str, directory: Path | None, output: str) -> int:
    """Show the digest, sizes and origin of an image."""
    found = _catalog(settings, directory).resolve(name, is_fault_injection_allowed=True)
    document = {**_document(found), "disk_mib": found.manifest.disk_mib, "kernel": found.manifest.kernel_release}
    if (origin := found.manifest.container) is not msgspec.UNSET:
        document |= {"container": origin.source, "container_digest": origin.digest}
    changed = found.manifest.go_programs or ()
    if output == "json":
        print_json({"image": document | ({"go_programs": msgspec.to_builtins(changed)} if changed else {})})
    else:
        lines = [f"{key}: {value}" for key, value in document.items() if value]
        lines += [f"go_program: {go.path} ({go.release}), from {go.original_digest} to {go.digest}" for go in changed]
        click.echo("\n".join(map(inert, lines)))
    return ExitCode.OK


@image.command()
@click.argument("images", nargs=-1)
@directory_option
@config_option
@click.pass_obj
def verify(settings: Settings, images: tuple[str, ...], directory: Path | None) -> int:
    """Verify the files of images against their digests.

    Verifies IMAGES, or all images if none is given. The exit code is 1 if an image is damaged.
    """
    catalog = _catalog(settings, directory)
    programs = list_programs(catalog.directory)
    named = {name: image for image in reversed(programs) for name in (image.name, image.image_id)}
    wanted = [named.get(name) or catalog.resolve(name, is_fault_injection_allowed=True) for name in images]
    wanted = wanted or [*catalog.list(), *programs]
    failed = 0
    for image in wanted:
        try:
            if isinstance(image, Program):
                verify_program(image)
            else:
                catalog.verify(image)
            click.echo(f"{image.image_id}: intact")
        except ImageError as error:
            failed += 1
            click.echo(f"{image.image_id}: DAMAGED: {error}")
            click.echo(f"hint: {locate_pages(error.hint)}", err=True)
    if not wanted:
        click.echo(f"no images in {catalog.directory}", err=True)
    return ExitCode.ERROR if failed else ExitCode.OK


@image.command()
@click.argument("images", nargs=-1)
@click.option("--security", "is_security_only", is_flag=True, help="Consider only security updates.")
@directory_option
@config_option
@output_option
@click.pass_obj
def outdated(
    settings: Settings, images: tuple[str, ...], is_security_only: bool, directory: Path | None, output: str
) -> int:
    """List the Debian packages of images that have updates.

    Without IMAGES, checks those that the cell runs, or else the newest one of each name. Fetches the package lists of
    this machine's Debian mirrors. The exit code is 3 if there is an update.
    """
    catalog = _catalog(settings, directory)
    has_cell = directory is None and (settings.config_path is not None or Path(DEFAULT_FILE).exists())
    names = images or default_images(catalog, settings.load() if has_cell else None)
    chosen = [catalog.resolve(name, is_fault_injection_allowed=True) for name in names]
    has_updates = show_updates(chosen, is_security_only=is_security_only, is_json=output == "json")
    return ExitCode.DEGRADED if has_updates else ExitCode.OK


class ProgressLine:
    """Shows build progress on standard error: one updating line on a terminal, otherwise occasional lines."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._shown_ms = 0

    def show(self, progress: BuildProgress) -> None:
        """Show one progress report."""
        is_due = progress.is_announcement or progress.elapsed_ms - self._shown_ms >= SILENCE_MS_MAX
        if not self._is_terminal and progress.phase == "running" and not is_due:
            return
        self._shown_ms = progress.elapsed_ms
        seconds = progress.elapsed_ms / 1000
        detail = f": {'warning: ' * progress.is_warning}{progress.detail}" if progress.detail else ""
        step = f"[{seconds:6.1f} s] {progress.step_index}/{progress.step_count} {progress.title}"
        line = f"{progress.image_name} {step}{detail}{' done' if progress.phase == 'finished' else ''}"
        if not self._is_terminal:
            click.echo(line, err=True)
            return
        width = shutil.get_terminal_size().columns - 1
        if progress.is_warning:
            click.echo(f"\r{'warning: ' + progress.detail:<{width}}", err=True)
            return
        is_last = progress.phase == "finished" and progress.step_index == progress.step_count
        click.echo(f"\r{line[:width]:<{width}}", err=True, nl=is_last)


def _service_place(word: str) -> Path | str | None:
    """Return the description path or example name that `word` refers to, or `None` if it is a recipe name."""
    if word.partition(VARIANT_SEPARATOR)[0] in recipe_names():
        return None
    if "/" in word or word in (".", "..") or word.endswith(".toml") or Path(word, DESCRIPTION_FILE).exists():
        return Path(word)
    return word if word in template_names() else None


def site_catalog(settings: Settings, directory: Path | None, place: Path | str) -> Catalog:
    """Return a site's catalog: the one that the options name, or else that of the `spare.toml` next to the site."""
    if isinstance(place, Path) and directory is None and settings.config_path is None:
        cell_file = (place if place.is_dir() else place.parent) / DEFAULT_FILE
        if cell_file.is_file():
            return local_catalog(load(cell_file))
    return _catalog(settings, directory)


def _catalog(settings: Settings, directory: Path | None) -> Catalog:
    if directory is not None:
        return Catalog(directory.absolute())
    if settings.config_path is not None or Path(DEFAULT_FILE).exists():
        return local_catalog(settings.load())
    return Catalog(data_directory().absolute() / "images")


def _document(one: Image) -> dict[str, Any]:
    return {
        "image": one.image_id,
        "name": one.name,
        "digest": one.digest,
        "release": one.manifest.release,
        "memory_mib": one.memory_mib,
        "bytes": sum(file.size_bytes for file in one.manifest.files.values()),
        "directory": str(one.directory),
        "note": "misbehaves on purpose" if one.manifest.fault_injection else "",
    }


def _program_document(one: Program) -> dict[str, Any]:
    """Return the keys of `_document`. A program has no release and no memory size, and its digest is abbreviated."""
    return {
        "image": one.image_id,
        "name": one.name,
        "digest": one.digest,
        "release": "",
        "memory_mib": 0,
        "bytes": sum(file.stat().st_size for file in one.directory.rglob("*") if file.is_file()),
        "directory": str(one.directory),
        "note": "program",
    }


@image.command()
@click.option(
    "--keep", type=click.IntRange(1), default=2, show_default=True, help="Number of newest images to keep per name."
)
@plan_options
@config_option
@click.pass_obj
def prune(settings: Settings, keep: int, yes: bool, dry_run: bool) -> int:
    """Delete older images from the cell's catalog on this machine.

    An image is kept if the configuration names it or a disk is based on it. The same applies to the other cells that
    were deployed with this catalog. Cached container images that no remaining image was built from are deleted too,
    unless a build has used them in the last hour.
    """
    config = settings.load()
    require_settled(config)
    unused = [*(_unused_programs(config, keep) if runs_command(config) else unused_images(config, keep))]
    for other in other_users(config) if unused else ():
        if runs_command(other) == runs_command(config):
            require_settled(other)
            require_known_images(config, other)
            needless = _unused_programs(other, keep) if runs_command(other) else unused_images(other, keep)
            unused = [image for image in unused if image.image_id in {one.image_id for one in needless}]
    fetched = cache.unused(open_catalog(config), frozenset(image.image_id for image in unused))
    plan = [*(f"delete {image.image_id}" for image in unused), *(f"delete the cached {digest}" for digest in fetched)]
    if not plan:
        click.echo("nothing to delete")
        click.echo(f"images in use and the newest {keep} of each name are kept; see --keep", err=True)
    elif confirm_plan(plan, yes=yes, dry_run=dry_run):
        for image in unused:
            open_catalog(config).remove(image)
            click.echo(f"deleted {image.image_id}")
        for digest in fetched:
            cache.remove(open_catalog(config), digest)
            click.echo(f"deleted the cached {digest}")
    return ExitCode.OK


def unused_images(config: Config, kept_count: int) -> list[Image]:
    """Return the images that the cell does not need, other than the `kept_count` newest of each name.

    Raises:
        OSError: a storage directory cannot be read, so it is unknown which images its disks need.
    """
    needed = _running_images(config)
    for server in config.server:
        for name in server.images:
            with contextlib.suppress(ImageError):
                needed.add(boot_image(config, server.id, name).image_id)
        former = [directory for _, directory in DomainStorage(config, server.id).former_directories()]
        for directory in filter(Path.exists, (*map(Path, server.storage), *former)):
            needed.update(map(_image_of, directory.iterdir()))
        needed.update(map(_image_of, Path(config.cell.state_dir).glob(f"s{server.id}.former-cell-*/*/s{server.id}.g*")))
    return [image for image in open_catalog(config).superseded(kept_count) if image.image_id not in needed]


def _unused_programs(config: Config, kept_count: int) -> list[Program]:
    """Like `unused_images`, for program images. No disk names its program, so only the servers know which are in use.

    Raises:
        ControlUnavailable: there is something to delete, but a server does not answer.
    """
    catalog = Path(config.hypervisor.image_dir)
    programs = list_programs(catalog)
    # The programs are listed by name, newest first. One is old if the program `kept_count` places earlier has its name.
    older = [old for newer, old in zip(programs, programs[kept_count:], strict=False) if newer.name == old.name]
    if not older:
        return []
    view = look_at_servers(config)
    is_new = is_all_local(config) and not view.answers and not has_served(CellPaths.of(config))
    if view.silent and not is_new:
        raise ControlUnavailable(
            f"server {min(view.silent)} does not answer, so it is unknown which programs the cell needs",
            "run this command while all servers are running",
        )
    unknown = [row.domain for row in view.domains() if not row.image]
    if unknown and not fault_model(config.cell).has_cell_state and any(server.image for server in config.server):
        raise ControlUnavailable(f"it is unknown which program {unknown[0]} needs", "run this command once it runs")
    needed = {image for answer in view.answers.values() for image in images_in(*answer.images.values())}
    needed.update(row.image for row in view.domains())
    for server in config.server:
        for name in server.images:
            with contextlib.suppress(ImageError):
                needed.add(resolve_program(catalog, name).image_id)
    return [program for program in older if program.image_id not in needed]


def _running_images(config: Config) -> set[str]:
    """Return the images that the cell runs. A replacement host gets them from this catalog."""
    view = look_at_servers(config)
    return {*images_in(*view.newest.images.values()), *(row.image for row in view.domains())}


def _image_of(disk: Path) -> str:
    """Return the base image of an entry in a storage directory, or an empty string if the entry is not a disk."""
    base = base_of_container_disk(disk) if disk.is_dir() else backing_file(disk)
    return base.parent.name if base else ""
