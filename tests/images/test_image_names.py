"""`+faulty` and `+treacherous` name the same image, including images that release 0.1.0 built."""

from pathlib import Path

import pytest

from images.approval_files import approved_image, read_ledger
from images.approval_key import make_key
from images.approvals import newest_approved
from images.catalog import Catalog
from images.errors import ImageNotApproved, ImageRefused, ImageUnknown, RecipeUnknown
from images.manifest import stored_image_name
from images.programs import add_program, resolve_program
from images.recipe import RECIPES, define_image
from tests.images.image_directories import put_image
from tests.images.statements import add_statement

SPELLINGS = ["faulty", "treacherous"]
STORED = "key-value+treacherous"


@pytest.mark.parametrize(
    "name", ["", "faulty", "shop-faulty", "shop+faulty-disk", "shop+faultyx", "shop+not-faulty", "shop+next", STORED]
)
def test_other_names_are_not_translated(name: str) -> None:
    """Only the whole variant name is an alias."""
    assert stored_image_name(name) == name


@pytest.mark.parametrize("recipe", ["key-value", "rubis-mariadb"])
def test_both_spellings_define_the_same_image(recipe: str) -> None:
    """Equal definitions have equal input digests, so the image is built once."""
    definition = define_image(f"{recipe}+faulty")
    assert definition == define_image(f"{recipe}+treacherous") == define_image(recipe, "faulty")
    assert (definition.name, definition.fault_injection) == (f"{recipe}+treacherous", True)


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_a_recipe_may_declare_the_variant_as_faulty(tmp_path: Path, spelling: str) -> None:
    """Its image gets the stored name too; otherwise the catalog would not find it."""
    plain = (RECIPES / "key-value.toml").read_text().partition("[variant.")[0]
    (tmp_path / "key-value.toml").write_text(plain + '[variant.faulty]\nsummary = "x"\nfault_injection = true\n')
    assert define_image("key-value", spelling, tmp_path).name == STORED


def test_the_list_of_variants_shows_the_primary_spelling() -> None:
    """The old spelling is accepted, but not advertised."""
    with pytest.raises(RecipeUnknown) as caught:
        define_image("key-value+fautly")
    assert caught.value.hint == "Its variants: faulty, large, next."


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_the_catalog_finds_an_image_by_either_spelling(tmp_path: Path, spelling: str) -> None:
    """A name selects the newest image and an id an exact one. Neither bypasses the fault injection check."""
    catalog, name = Catalog(tmp_path), f"key-value+{spelling}"
    old = put_image(catalog, STORED, content="old", age_s=10, fault_injection=True)
    new = put_image(catalog, STORED, content="new", fault_injection=True)
    assert catalog.resolve(name, is_fault_injection_allowed=True) == new
    assert catalog.resolve(f"{name}-{old.digest[:12]}", is_fault_injection_allowed=True) == old
    with pytest.raises(ImageRefused):
        catalog.resolve(name)


def test_a_missing_image_is_reported_as_the_user_spelled_it(tmp_path: Path) -> None:
    """The hint can be run as it is."""
    with pytest.raises(ImageUnknown, match=r"no image 'key-value\+faulty'") as caught:
        Catalog(tmp_path).resolve("key-value+faulty")
    assert caught.value.hint == "Build it: spare image build key-value+faulty"


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_an_approval_covers_both_spellings(tmp_path: Path, spelling: str) -> None:
    """A name selects the approved image even if the catalog has a newer one, which is refused."""
    catalog, name, key = Catalog(tmp_path / "images"), f"key-value+{spelling}", make_key(tmp_path / "key")
    approved = put_image(catalog, STORED, content="old", age_s=10, fault_injection=True)
    newer = put_image(catalog, STORED, content="new", fault_injection=True)
    add_statement(catalog, read_ledger(catalog, "cell", key.public), key, "approve", (STORED, approved.digest), [], 0)
    ledger = read_ledger(catalog, "cell", key.public)
    assert approved_image(catalog, name, ledger, 0, is_fault_injection_allowed=True) == approved
    assert newest_approved(ledger, 0, name).manifest_digest == approved.digest
    with pytest.raises(ImageNotApproved):
        approved_image(catalog, f"{name}-{newer.digest[:12]}", ledger, 0, is_fault_injection_allowed=True)


@pytest.mark.parametrize("added", SPELLINGS)
@pytest.mark.parametrize("wanted", SPELLINGS)
def test_a_program_image_is_found_by_either_spelling(tmp_path: Path, added: str, wanted: str) -> None:
    """It keeps the name under which the operator added it."""
    source = tmp_path / "source"
    source.mkdir()
    (source / "main.py").write_text("pass\n")
    program = add_program(tmp_path / "images", f"shop+{added}", source)
    for name in (f"shop+{wanted}", f"shop+{wanted}-{program.digest[:12]}"):
        assert resolve_program(tmp_path / "images", name).directory == program.directory
