"""How a seed draws the life of a single cell, whose files are copied, moved, edited and deleted behind its back."""

import random
from collections.abc import Iterator, Mapping

from tests.restores.record import CellRecord
from tests.restores.steps import (
    COPY,
    DISTURBANCES,
    GIVEN_UP,
    ROTATIONS,
    SERVER_FAULTS,
    SETTINGS,
    Step,
    drawn_command,
)

WHILE_DISTURBED = {
    "deploy": 4,
    "deploy --stop": 2,
    "recover --timeout 30": 3,
    "crash_server": 3,
    "cell apply --restart": 0.5,
    "disks prune": 0.5,
    "service dump DUMP": 0.5,
}
"""None of these gives up a state or harms the cell, so the cell must be as good as before when the files are back."""
IN_A_COPY = {
    "deploy": 5,
    "deploy --fresh": 2,
    "deploy --stop": 1,
    "undeploy --purge": 3,
    "cell down --purge": 1,
    "cell apply --restart": 0.5,
    "restore FILE --fresh": 2,
    "service upgrade": 0.5,
    "recover --timeout 30": 1,
    "server leave 1": 1,
    "disks prune": 1,
}
EPISODES = {"disturb": 6, "copy": 3, "rotate": 1, "cut_power": 1, "recover": 2, "command": 4, "poison": 0.7, "roll": 3}
EPISODES |= {"put_back": 3, "build": 1.5}
"""The weight of each episode, by the name of the function below that draws it."""
PLAIN = {
    "restore": 4,
    "state import": 1,
    "service import": 1,
    "service upgrade": 1,
    "deploy": 3,
    "backup": 1,
    "service dump": 2,
    "disks prune": 1,
    "resolve": 0.5,
}
"""The commands that are drawn between the episodes, in all their forms."""


def drawn_episodes(
    draw: random.Random, cells: Mapping[str, CellRecord], count: int, *, has_domains: bool = True
) -> Iterator[Step]:
    """An episode ends with the files back in their place, and with a start and a write."""
    settings = [one for one in SETTINGS if draw.random() < 0.5 and (has_domains or one != "use_images")]
    opening = [*settings, "deploy", "write", "state export FILE --overwrite --no-load", "backup --no-load", "write"]
    yield from _steps(*opening)
    assert cells["a"].owed, "O6: a new cell does not serve"
    left_out = ["poison"] * (not has_domains) + ["roll"] * ("use_images" not in settings)
    left_out += ["build"] * has_domains  # A real build takes minutes, and processes run no such image.
    weights = {name: weight for name, weight in EPISODES.items() if name not in left_out}
    for name in draw.choices(list(weights), list(weights.values()), k=count):
        yield from globals()[f"_{name}"](draw)
        yield from _steps("deploy", "write")
    yield from _steps("deploy --stop", "deploy", "write")


def _steps(*texts: str) -> Iterator[Step]:
    return (Step("a", text) for text in texts)


def _some(draw: random.Random, cell: str, weights: Mapping[str, float]) -> Iterator[Step]:
    for text in draw.choices(list(weights), list(weights.values()), k=draw.randint(1, 3)):
        yield from (Step(cell, text), Step(cell, "write"))


def _maybe_stop(draw: random.Random) -> Iterator[Step]:
    return _steps("vouch", *["deploy --stop"] * (draw.random() < 0.5))


def _disturb(draw: random.Random) -> Iterator[Step]:
    yield from _maybe_stop(draw)
    yield Step("a", *draw.choices(list(DISTURBANCES), list(DISTURBANCES.values())))
    yield from _some(draw, "a", WHILE_DISTURBED)
    yield from _steps("deploy --stop", "undo", "deploy --stop")


def _copy(draw: random.Random) -> Iterator[Step]:
    yield from _maybe_stop(draw)
    yield Step("a", "copy_directory")
    yield from _some(draw, COPY, IN_A_COPY)
    yield from _steps("remove_copy", "deploy --stop")


def _rotate(draw: random.Random) -> Iterator[Step]:
    return _steps(draw.choice(ROTATIONS), "recover --timeout 30")


def _cut_power(draw: random.Random) -> Iterator[Step]:
    return _steps("crash", *["deploy --stop"] * (draw.random() < 0.5), "service dump DUMP")


def _poison(draw: random.Random) -> Iterator[Step]:
    yield from _steps("crash", "poison")
    yield Step("a", "deploy", fault=GIVEN_UP)
    yield from _steps("resolve LAST --skip", *["resolve LAST --skip --accept-loss"] * (draw.random() < 0.5))
    yield from _steps("cure", "resolve LAST --retry", "deploy --stop")


def _recover(draw: random.Random) -> Iterator[Step]:
    yield Step("a", f"recover{draw.choice(('', ' --resilient'))} --timeout 30", fault=draw.choice(("", *SERVER_FAULTS)))


def _command(draw: random.Random) -> Iterator[Step]:
    (name,) = draw.choices(list(PLAIN), list(PLAIN.values()))
    yield from drawn_command(draw, "a", name)


def _roll(draw: random.Random) -> Iterator[Step]:
    for name in ("image add", *draw.choices(("image add", "image roll", "image prune"), k=2), "image roll"):
        yield from drawn_command(draw, "a", name)
    yield from _steps(*["deploy --stop"] * (draw.random() < 0.5))


def _put_back(draw: random.Random) -> Iterator[Step]:
    """The second command undoes the first. test_disk_places.py interrupts it at each of its effects."""
    yield from _steps(draw.choice(("deploy --fresh", "restore FILE --fresh")), "write")
    for _ in range(draw.randint(1, 2)):
        yield from _steps(*draw.choices(("deploy --stop", "crash", "write"), (6, 1, 1)))
        yield from _steps(*["thin_out"] * (draw.random() < 0.3), "disks put-back TIME", "deploy", "write")


def _build(draw: random.Random) -> Iterator[Step]:
    yield from _maybe_stop(draw)
    for _ in range(draw.randint(1, 3)):
        yield from drawn_command(draw, "a", "image build")
        yield from _steps(*["damage_images"] * (draw.random() < 0.4))
