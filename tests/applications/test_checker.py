"""The checker accepts an ordinary server, finds planted faults, and passes on real cells."""

import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from images.overlay import PROJECT_ROOT
from tests.applications.checker import DISTURBANCES, Cell, check, run_programs
from tests.applications.programs import ALL, REPLACEABLE, Program, ask
from tests.applications.twin import Server, first_difference
from tests.tiers import long

pytestmark = pytest.mark.slow


def restart(server: Server, state: Path) -> None:
    server.restart("p1")


def lose_writes(server: Server, state: Path) -> None:
    ask(server.port, ["p1", "finish_work"])
    (state / "p1/LateSaves").unlink()


@pytest.mark.parametrize(
    ("feature", "disturb", "is_right"),
    [
        ("Invoices", restart, True),
        ("LateSaves", lose_writes, False),
        long("Memory", restart, True),
        long("LateSaves", restart, True),
        long("Buffer", restart, True),
    ],
)
def test_only_a_fault_makes_a_difference(tmp_path: Path, feature: str, disturb, is_right: bool) -> None:
    program = Program(1, (feature,))
    with closing(Server(str(tmp_path))) as server:
        run_programs(server.port, [program], lambda _: disturb(server, tmp_path))
    assert (program.refusal, not first_difference(program.exchanges)) == ("", is_right)


@pytest.mark.vm
@pytest.mark.long
@pytest.mark.parametrize(("server", "features"), [("kept", ALL), ("replaceable", REPLACEABLE)])
def test_a_cell_gives_the_replies_of_the_application_alone(server: str, features: tuple[str, ...]) -> None:
    with tempfile.TemporaryDirectory(dir=PROJECT_ROOT / "var") as directory:
        Path(directory).chmod(0o755)
        cell = Cell(Path(directory, "site"))
        with cell.running(server, "lxc", PROJECT_ROOT / "var/images"):
            for number, kind in enumerate(DISTURBANCES):
                results = check(cell, range(10 * number, 10 * number + 10), features, kind)
                assert [difference or program.refusal for program, difference in results] == [""] * 10
        assert cell.failures == []
