"""What an operator does and what happens to the cells, and how a seed draws it."""

import random
import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple, Self

from tests.restores.record import CellRecord

OTHER = {"a": "b", "b": "a"}
COPY = "c"
"""Stands for a copy of the directory of cell `a`."""
COMMANDS = {
    "cell up": (6, "", "", "", "--fresh", "--accept-loss", "--without 1", "--without 1 --accept-loss", "--import FILE"),
    "cell down": (4, "", "", "--purge"),
    "cell apply": (0.3, "", "--restart"),
    "restore": (3, "", "--fresh", "FILE", "FILE --fresh", "FILE --fresh"),
    "state import": (1, "FILE", "FILE --fresh"),
    "state export": (1, "FILE --overwrite --no-load"),
    "service import": (1, "--files FILE", "--files FILE --fresh"),
    "service upgrade": (2, "", "", "", "--cancel"),
    "service dump": (1, "DUMP"),
    "resolve": (0.3, "LAST --skip", "LAST --skip --accept-loss", "LAST --retry"),
    "image add": (0, "list PROGRAM"),
    "image build": (0, "key-value", "key-value", "key-value --refresh"),
    "image roll": (0, "--timeout 30", "--timeout 30", "--timeout 30", "--halt --timeout 30"),
    "image prune": (0, "--keep 1"),
    "backup": (2, "--no-load", "--no-load", "--updates"),
    "standby create": (5, "OTHER", "OTHER --fresh", "OTHER --fresh", "OTHER --wait", "OTHER --fresh --wait"),
    "standby follow": (3, "OTHER"),
    "standby promote": (7, "OTHER", "OTHER", "OTHER --accept-loss"),
    "standby detach": (3, "", "", "--force"),
    "server leave": (0.5, "1"),
    "server join": (1, "1 --timeout 30"),
    "server replace": (2, "0 --host new", "1 --host new"),
    "witness replace": (1, "0 --host new"),
    "disks prune": (0.5, ""),
    "disks put-back": (0, "TIME"),
    "recover": (0.3, "--timeout 30", "--resilient --timeout 30", "--hosts", "--hosts", "--hosts --server 0"),
    "deploy": (10, "", "", "", "", "--fresh", "--stop", "--stop", "--accept-loss", "--without 1 --accept-loss"),
    "undeploy": (2, "", "--purge"),
}
"""The weight of each command, and its forms. OTHER is the other cell's directory, and FILE the last exported state.
DUMP is a new directory, PROGRAM a new version of the service, and LAST the sequence number of the last write.
TIME names the state that the last replacement has kept."""
ONLY_ON_HOSTS = ("server replace", "witness replace")
ONLY_ON_ONE_MACHINE = ("cell up", "cell down", "cell apply", "state import", "service import", "service upgrade")
"""The model of hosts lacks the state files that an import or an upgrade keeps; tests/hosts runs those commands."""
ONLY_WITH_FILES = ("service dump", "resolve", "image add", "image build", "image roll", "image prune", "disks put-back")
"""The model of a pair has no domains. Only `episodes` draws the commands for images, because a pair would need two."""
EVENTS = {
    "crash": 1.5,
    "lose_disks": 3,
    "lose_server": 0.7,
    "copy_files": 2,
    "put_back": 3,
    "stop_server": 1,
    "stop_majority": 1.5,
    "stop_follower": 2,
    "roll_back": 1,
    "outdate_records": 1,
    "lose_records": 1,
}
"""`copy_files` and `put_back` stop the cell first. `roll_back` undoes the last `spare backup` in the repository.
`outdate_records` undoes the last change that a command has made to the pair's records, in one of the two directories.
`lose_records` deletes both records in one directory."""
SETTINGS = ("use_outside_storage", "use_outside_runtime", "use_supervisor", "use_images", "use_no_repository")
"""Changes of the cell file before the first start. The default `runtime_dir` is outside, so a copy shares it."""
DISTURBANCES = {
    "move": 4,
    "edit storage": 2,
    "edit state_dir": 1,
    "delete authority.crt": 1,
    "delete authority.key": 1,
    "delete handovers": 1,
    "delete membership.json": 0.5,
}
"""What happens to a single cell's directory, cell file and keys, until `undo`. The cell may be running."""
ROTATIONS = ("rotate create", "rotate nocreate", "rotate copytruncate")
INCIDENTS = (*SETTINGS, *DISTURBANCES, *ROTATIONS, "undo", "copy_directory", "remove_copy", "crash_server")
INCIDENTS += ("poison", "cure", "thin_out", "damage_images")
"""The events that only `episodes` draws. From `poison` to `cure`, the last write crashes each domain that executes it.
`crash_server` kills server 1, and gives a supervisor the time to bring it back. `thin_out` deletes one log or disk of
the state that was kept last."""
SERVER_FAULTS = ("kill_server", "freeze_server")
"""Server 1 is killed as soon as a command has given its order, or is frozen for as long as the command runs."""
GIVEN_UP = "given_up"
"""Like these faults, but the operator kills a start that says it waits for a held request. Its members go on."""
KILL_POINTS = (1, 2, 3, 4, 5, 6, 7, 8, 10, 12, 15, 20, 30, 45)


class Step(NamedTuple):
    """A command in a cell's directory, an event, or one of `write`, `status`, `vouch` and `hint`.

    As text: `a: cell up --fresh`. With ` @3` at the end, the command is killed before its third effect. With
    ` +kill_server`, it meets one of `SERVER_FAULTS`, or `GIVEN_UP`.
    """

    cell: str
    text: str
    kill_point: int = 0
    fault: str = ""

    @classmethod
    def parse(cls, line: str) -> Self:
        rest, _, fault = line[3:].partition(" +")
        text, _, point = rest.partition(" @")
        return cls(line[0], text, int(point or 0), fault)

    def __str__(self) -> str:
        ending = f" @{self.kill_point}" * bool(self.kill_point) + f" +{self.fault}" * bool(self.fault)
        return f"{self.cell}: {self.text}{ending}"

    @property
    def command(self) -> str:
        words = self.text.split()
        return next((one for one in (words[0], " ".join(words[:2])) if one in COMMANDS), "")

    def has(self, *words: str) -> bool:
        return not set(words).isdisjoint(self.text.split())


def drawn_steps(
    draw: random.Random,
    cells: Mapping[str, CellRecord],
    count: int,
    *,
    can_wait: bool,
    on_hosts: bool = False,
    has_files: bool = True,
) -> Iterator[Step]:
    """Any order is possible. Plausible ones are more likely, because most others are refused at once."""
    start, left_out = ("deploy", ONLY_ON_ONE_MACHINE) if on_hosts else ("cell up", ONLY_ON_HOSTS)
    left_out += () if has_files else ONLY_WITH_FILES
    weights = {name: forms[0] for name, forms in COMMANDS.items() if name not in left_out} | EVENTS
    weights["recover"] *= 20 if on_hosts and can_wait else 1  # Only these cells have host recovery.
    weights = {name: weight * draw.choice((0.2, 1, 1, 3)) for name, weight in weights.items()}
    opening = [start, "write", "state export FILE --overwrite --no-load", "write"]
    opening += ["backup --no-load"] * (draw.random() < 0.5) + ["copy_files", start] * (draw.random() < 0.2)
    if is_pair := draw.random() < 0.8:
        wait = " --wait" * (can_wait and draw.random() < 0.6)
        opening += [f"standby create OTHER{wait}", "standby follow OTHER", "write"]
    else:
        weights = {name: weight / (10 if name.startswith("standby") else 1) for name, weight in weights.items()}
    yield from (Step("a", one) for one in opening)
    assert cells["a"].owed, "O6: a new cell does not serve"
    assert not is_pair or cells["b"].role, "O6: a standby cannot be created"
    for name in draw.choices(list(weights), list(weights.values()), k=count):
        primary = "b" if cells["a"].role else "a"
        cell = primary if draw.random() < (0.55 if is_pair and "standby" not in name else 0.85) else OTHER[primary]
        if name in EVENTS:
            if name == "put_back" and not cells[cell].copy:
                yield from (Step(cell, "copy_files"), Step(cell, start), Step(primary, "write"), Step(cell, "status"))
            yield Step(cell, name)
        else:
            yield from drawn_command(draw, cell, name, can_wait=can_wait, has_files=has_files)
        if name in ("crash", "lose_disks", "copy_files", "put_back", "cell down", "undeploy") and draw.random() < 0.7:
            yield Step(cell, start)
        if name == "standby create" and draw.random() < 0.7:
            yield Step(cell, "standby follow OTHER")
        while draw.random() < 0.6:
            yield Step(cell, f"hint {draw.randrange(6)}")
        for text, chance in (("write", 0.8), ("status", 0.3)):
            yield from (Step(one, text) for one in OTHER if draw.random() < chance)
    for text in (start, "write", "status"):
        yield from (Step(one, text) for one in OTHER)


def drawn_command(
    draw: random.Random, cell: str, name: str, *, can_wait: bool = False, has_files: bool = True
) -> Iterator[Step]:
    """Yield a command in one of its forms, and perhaps its repetition after it was killed."""
    text = f"{name} {draw.choice(COMMANDS[name][1:])}".strip().replace(" --wait", " --wait" * can_wait)
    if has_files and name in ("recover", "image roll") and "--hosts" not in text and draw.random() < 0.4:
        yield Step(cell, text, fault=draw.choice(SERVER_FAULTS))
        return
    is_killed = name != "standby follow" and draw.random() < 0.25
    yield Step(cell, text, draw.choice(KILL_POINTS) * is_killed)
    yield from [Step(cell, text)] * (is_killed and draw.random() < 0.4)


def advised_steps(refused: Step, output: str) -> list[Step]:
    """Return the commands that an error advises."""
    text, found = " ".join(output[max(0, output.lower().rfind("error: ")) :].split()), []
    for match in re.finditer(r"(?:`|: )spare ([a-z][\w -]*)`?(?=([^;]*))", text):
        place = re.search(r"(?:directory of|for) (?:cell )?([ab])\b", match[2])
        step = Step(place[1] if place else refused.cell, re.sub(r"\bN\b", "1", match[1]).replace("STANDBY", "OTHER"))
        if step.command and not step.has("--help"):
            lacks_other = COMMANDS[step.command][1] == "OTHER" and not step.has("OTHER")
            found.append(step._replace(text=step.text + " OTHER" * lacks_other))
    found += [Step(refused.cell, f"{refused.text} {flag}") for flag in re.findall(r"\badd `?(--[a-z-]+)", text)]
    return found + [Step(refused.cell, refused.text)] * bool(re.search(r"repeat th(e|is) command", text))
