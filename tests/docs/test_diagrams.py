"""The committed diagrams are those that their sources describe, and the manual shows each of them."""

from xml.etree import ElementTree

import pytest

from docs.diagrams import FIGURES, diagrams, draw


def test_the_committed_diagrams_are_current() -> None:
    drawn = diagrams()
    assert set(FIGURES.glob("*.svg")) == set(drawn)
    assert [path.name for path, text in drawn.items() if path.read_text() != text] == [], "run `make docs`"


def test_every_diagram_is_on_a_page() -> None:
    manual = "".join(page.read_text() for page in FIGURES.parent.rglob("*.md"))
    assert [path.name for path in diagrams() if f"figures/{path.name})" not in manual] == []


def test_text_with_markup_characters_stays_text() -> None:
    svg = ElementTree.fromstring(draw("title: <T>\nparty a plain: A\nparty b plain: B\na -> b: x < y & z"))
    assert [text.text for text in svg.findall("{*}text")] == ["A", "B", "x < y & z"]


@pytest.mark.parametrize("first", ["party a plain: A", "size 10 10"])
def test_a_mistyped_statement_is_refused(first: str) -> None:
    with pytest.raises(ValueError, match="unknown statement: a => a"):
        draw(f"title: T\n{first}\na => a: text")
