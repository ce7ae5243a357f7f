"""Fixed seeds of the check of restores."""

import pytest

from tests.restores.checker import MODES, STEPS, check

pytestmark = pytest.mark.slow


def test_a_restore_is_exact_after_files_were_put_back() -> None:
    check(1, "spare", ["put_back"])


@pytest.mark.long
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("part", range(4))
def test_a_restore_is_exact_or_refused_after_every_kind_of_step(mode: str, part: int) -> None:
    check(part, mode, STEPS[part::4])
