"""Recipes: the declarative definition of an image (`recipes/NAME.toml`).

A recipe lists the Debian release and packages, the wheels, the project packages, additional files and build steps, and
the command that the guest starts. A `[variant.NAME]` table extends it. The structs below document the keys.
"""

import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Final

import msgspec

from images.apt_sources import DEBIAN_RELEASES
from images.errors import RecipeInvalid, RecipeUnknown
from images.input_limits import TooComplex, load_toml, read_limited
from images.manifest import ContainerOrigin, primary_variant, stored_variant
from images.typed_text import NotText, character_hint, decode_text

RECIPES: Final = Path(__file__).parent / "recipes"
VARIANT_SEPARATOR: Final = "+"
SOURCE_DATE_EPOCH: Final = 1_700_000_000

Name = Annotated[str, msgspec.Meta(pattern=r"^[a-z0-9][a-z0-9-]{0,39}$")]
PackageName = Annotated[str, msgspec.Meta(pattern=r"^[a-z0-9][a-z0-9+.-]+$")]
MemoryMib = Annotated[int, msgspec.Meta(ge=64, le=65536)]
DiskMib = Annotated[int, msgspec.Meta(ge=64, le=1048576)]
Mode = Annotated[str, msgspec.Meta(pattern=r"^0[0-7]{3}$")]


class RecipeFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A file that is put into the root file system."""

    path: Annotated[str, msgspec.Meta(pattern=r"^/[^\0]+$")]
    """The absolute path in the guest. An existing file is replaced."""
    content: str | None = None
    source: str | None = None
    """Alternative to `content`: a file, relative to the recipe's directory."""
    mode: Mode = "0644"


class RecipeStep(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A shell script that runs as root inside the root file system, after all files are in place."""

    name: str
    """Shown in the progress display."""
    run: str


class RecipeVariant(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename={"files": "file", "steps": "step"}):
    """Additions to a recipe. The resulting image is named `RECIPE+VARIANT`."""

    summary: str
    fault_injection: bool
    """Whether the variant injects faults. Such an image is refused unless fault injection is explicitly allowed."""
    entry: str | None = None
    memory_mib: MemoryMib | None = None
    """Overrides the recipe's value."""
    disk_mib: DiskMib | None = None
    files: tuple[RecipeFile, ...] = ()
    steps: tuple[RecipeStep, ...] = ()
    cmdline: str | None = None
    """Overrides the recipe's value."""


class Recipe(
    msgspec.Struct,
    frozen=True,
    forbid_unknown_fields=True,
    rename={"files": "file", "steps": "step", "variants": "variant"},
):
    """The content of a recipe file."""

    name: Name
    summary: str
    release: str
    """Code name of the Debian release."""
    entry: str
    """The shell command that the guest starts. The guest powers off when it exits.

    `$SPARE_LINK` names the link to the replica manager, and `$SPARE_IMAGE` the image.
    """
    memory_mib: MemoryMib
    """The memory that a domain needs."""
    disk_mib: DiskMib
    """Size of the file system, including space for the service's data."""
    packages: tuple[PackageName, ...]
    kernel_package: PackageName
    modules: tuple[str, ...]
    """Kernel modules that the initial file system loads, in this order, each after its dependencies."""
    cmdline: str = ""
    """Kernel parameters of this image, in addition to those of the hypervisor driver."""
    project_packages: tuple[str, ...] = ()
    """Python packages of this project, copied to `/opt/spare`."""
    project_excludes: tuple[str, ...] = ()
    """Paths below `project_packages` that the guest does not need, such as `rubis_adapter/client_emulator`."""
    requirements: str | None = None
    """A pip requirements file next to the recipe, with a hash for every wheel. Wheels go to `/opt/spare/lib`."""
    environment: dict[str, str] = {}
    """Environment variables for the steps and the entry command."""
    files: tuple[RecipeFile, ...] = ()
    steps: tuple[RecipeStep, ...] = ()
    data_set_file: str | None = None
    """A JSON file in the root file system in which a step describes the data it loaded. Copied to the manifest."""
    not_reproducible: tuple[str, ...] = ()
    """Patterns of paths whose bytes differ between builds, each followed by `#` and the reason."""
    source_date_epoch: int = SOURCE_DATE_EPOCH
    """The latest file time in the image, in seconds since 1970. Changing it changes the image's digest."""
    variants: dict[str, RecipeVariant] = {}


class WrappedService(msgspec.Struct, frozen=True):
    """What an image of the generic adapter needs besides its recipe."""

    secrets: Mapping[str, bytes]
    """The site's secrets by name. They never appear in a recipe, a manifest or a log."""
    request_timeout_s: int = 0
    command_timeout_s: int = 0
    """The longest timeout of a management command."""
    npm_lock: str = ""
    """The guest's path of a lock file in the recipe, whose packages are installed next to it."""
    executes_groups: bool = False
    url: str = ""
    keeps_server: bool = False

    def __repr__(self) -> str:
        return f"WrappedService(secrets={sorted(self.secrets)})"


class ContainerLayer(msgspec.Struct, frozen=True):
    """The files of a container image, which the build unpacks into a directory of the guest."""

    origin: ContainerOrigin
    archive: Path
    size_mib: int
    has_jvm: bool = False


class ImageDefinition(msgspec.Struct, frozen=True):
    """The input of a build: a recipe with at most one of its variants applied."""

    name: str
    recipe: Recipe
    """The recipe with the selected variant merged in, and without its `variants` table."""
    variant: str | None
    fault_injection: bool
    directory: Path
    """The directory that `source` and `requirements` are relative to."""
    service: WrappedService | None = None
    """Set if the recipe was compiled from a service description."""
    container: ContainerLayer | None = None


def recipe_names(directory: Path = RECIPES) -> tuple[str, ...]:
    """Return the names of all recipes, sorted."""
    return tuple(sorted(path.stem for path in directory.glob("*.toml")))


def load_recipe(name: str, directory: Path = RECIPES) -> Recipe:
    """Read and validate a recipe.

    Raises:
        RecipeUnknown: no recipe has this name.
        RecipeInvalid: reports the first syntax or type error, or else all semantic errors.
    """
    path = directory / f"{name}.toml"
    if "/" in name or not path.is_file():
        known = ", ".join(recipe_names(directory)) or "none"
        raise RecipeUnknown(f"There is no recipe {name!r}.", f"Known recipes: {known}.")
    try:
        text = decode_text(read_limited(path))
        recipe = msgspec.convert(load_toml(text), Recipe)
    except NotText as error:
        raise RecipeInvalid(f"{path.name} {error}.", error.hint) from error
    except TooComplex as error:
        raise RecipeInvalid(f"{path.name}:{error.line}: {error}.", "Simplify the file.") from error
    except tomllib.TOMLDecodeError as error:
        hint = character_hint(text.split("\n")[error.lineno - 1])
        cause = f"{path.name}:{error.lineno}: not TOML: {error.msg}, at column {error.colno}."
        raise RecipeInvalid(cause, hint or "Correct that line.") from error
    except msgspec.ValidationError as error:
        hint = "docs/internals/design/images.md#recipes lists the keys of a recipe."
        raise RecipeInvalid(f"{path.name}: {error}", hint) from error
    if mistakes := list(_mistakes(recipe, path)):
        hint = "docs/internals/design/images.md#recipes lists the keys."
        raise RecipeInvalid(f"{path.name}: {'; '.join(mistakes)}.", hint)
    return recipe


def define_image(recipe_name: str, variant: str | None = None, directory: Path = RECIPES) -> ImageDefinition:
    """Return the definition of an image.

    Args:
        recipe_name: `RECIPE` or `RECIPE+VARIANT`.
        variant: the variant; takes precedence over one in `recipe_name`.
        directory: the directory of the recipes.

    Raises:
        RecipeUnknown: the recipe or the variant does not exist.
        RecipeInvalid: see `load_recipe`.
    """
    base_name, _, named_variant = recipe_name.partition(VARIANT_SEPARATOR)
    variant = variant or named_variant or None
    recipe = load_recipe(base_name, directory)
    if variant is None:
        return ImageDefinition(recipe.name, _without_variants(recipe), None, False, directory)
    declared = {stored_variant(name): name for name in recipe.variants}
    if stored_variant(variant) not in declared:
        known = ", ".join(sorted(map(primary_variant, declared))) or "none"
        raise RecipeUnknown(f"The recipe {recipe.name!r} has no variant {variant!r}.", f"Its variants: {known}.")
    return _with_variant(recipe, declared[stored_variant(variant)], directory)


def canonical_recipe(definition: ImageDefinition) -> bytes:
    """Encode a definition as bytes that do not depend on the formatting of its file."""
    fields = msgspec.to_builtins((definition.name, definition.recipe, definition.fault_injection))
    return msgspec.json.encode(fields, order="deterministic")


def _without_variants(recipe: Recipe) -> Recipe:
    return msgspec.structs.replace(recipe, variants={})


def _with_variant(recipe: Recipe, name: str, directory: Path) -> ImageDefinition:
    variant = recipe.variants[name]
    merged = msgspec.structs.replace(
        _without_variants(recipe),
        entry=variant.entry or recipe.entry,
        cmdline=recipe.cmdline if variant.cmdline is None else variant.cmdline,
        memory_mib=variant.memory_mib or recipe.memory_mib,
        disk_mib=variant.disk_mib or recipe.disk_mib,
        files=recipe.files + variant.files,
        steps=recipe.steps + variant.steps,
    )
    full_name = f"{recipe.name}{VARIANT_SEPARATOR}{stored_variant(name)}"
    return ImageDefinition(full_name, merged, name, variant.fault_injection, directory)


def _mistakes(recipe: Recipe, path: Path) -> Iterable[str]:
    if recipe.name != path.stem:
        yield f"the name is {recipe.name!r} but the file is {path.name!r}"
    if recipe.release not in DEBIAN_RELEASES:
        yield f"the release {recipe.release!r} is not one of {', '.join(DEBIAN_RELEASES)}"
    if not recipe.entry.strip():
        yield "the entry is empty"
    if recipe.requirements is not None and not (path.parent / recipe.requirements).is_file():
        yield f"the requirements file {recipe.requirements!r} does not exist"
    files = recipe.files + tuple(item for variant in recipe.variants.values() for item in variant.files)
    for item in files:
        if (item.content is None) == (item.source is None):
            yield f"the file {item.path!r} needs either content or source"
        if item.source is not None and not (path.parent / item.source).is_file():
            yield f"the source {item.source!r} of the file {item.path!r} does not exist"
        if ".." in item.path.split("/"):
            yield f"the file path {item.path!r} is outside the root file system"
