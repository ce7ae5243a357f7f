"""A standby whose proxy could not sign for the primary's image is not created."""

import pytest

from tests.operations.test_standby_commands import MakeCell, refusal

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_a_standby_needs_the_primarys_front_key(make_cell: MakeCell) -> None:
    a, b = make_cell(), make_cell()
    b.file.write_text(b.file.read_text().replace('name = "ops-', 'name = "b-'))
    own, other = (cell.directory / "secrets/front_key" for cell in (a, b))
    for file in (own, other):
        file.parent.mkdir()
    own.write_text("new replaces:old\n")
    create = ("standby", "create", str(b.directory), "--dry-run")
    assert "lacks the primary's key" in refusal(a, *create)
    other.write_text("old\n")
    assert "lacks the primary's key" in refusal(a, *create)
    other.write_text("new replaces:old")
    a.ok(*create)
