"""The result of each mutant. Results are appended line by line, so that an interrupted run can be resumed."""

import contextlib
import json
import tomllib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum
from pathlib import Path

from tests.mutation.mutants import Mutant

SCORE_MIN = 0.95


class Fate(StrEnum):
    """The outcome of trying a mutant."""

    TESTS = "killed by tests"
    SIMULATION = "killed by simulation"
    SURVIVED = "survived"


@dataclass(frozen=True)
class Evidence:
    """Digests of the tests that reach a mutant, and of the simulators that do."""

    tests: str
    seeds: str


@dataclass(frozen=True)
class Result:
    """One line of `results.jsonl`."""

    name: str
    fingerprint: str
    """`Mutant.fingerprint`. The result is valid only while the module is unchanged."""
    tests: str
    """Digests of the test files that reach the mutant. A survivor is tried again with each file that changes."""
    seeds: str
    """The same for the simulators."""
    fate: Fate
    killed_by: str
    """The test or seed that failed."""
    seconds: float
    is_reached: bool
    """Whether a fast test executes the mutant's statement."""


class ResultLog:
    """Results in a file."""

    def __init__(self, path: Path) -> None:
        """Read the results of earlier runs, and discard an incomplete last line."""
        self._path = path
        self._results: dict[str, Result] = {}
        data = path.read_bytes() if path.exists() else b""
        whole = data[: data.rfind(b"\n") + 1]
        if whole != data:
            path.write_bytes(whole)
        for line in whole.splitlines():
            # a line in another format; its mutant is tried again
            with contextlib.suppress(KeyError, TypeError, ValueError):
                row = json.loads(line)
                self._results[row["name"]] = Result(**(row | {"fate": Fate(row["fate"])}))

    def find(self, mutant: Mutant, evidence: Evidence) -> Result | None:
        """Return the stored result of a mutant, if it is still valid."""
        result = self._of(mutant)
        if result is None or result.fate is not Fate.SURVIVED:
            return result
        return result if Evidence(result.tests, result.seeds) == evidence else None

    def survived_tests(self, mutant: Mutant) -> list[str]:
        """Return the digests of the test files that the mutant has survived."""
        result = self._of(mutant)
        return [] if result is None or result.fate is Fate.TESTS else result.tests.split()

    def has_survived_seeds(self, mutant: Mutant, evidence: Evidence) -> bool:
        """Whether the mutant has survived the current version of the simulator."""
        result = self._of(mutant)
        return result is not None and result.fate is Fate.SURVIVED and result.seeds == evidence.seeds

    def killers(self) -> Iterator[tuple[str, str]]:
        """Yield the name of each killed mutant, and the test or seed that killed it."""
        for result in self._results.values():
            if result.fate is not Fate.SURVIVED:
                yield result.name, result.killed_by

    def _of(self, mutant: Mutant) -> Result | None:
        result = self._results.get(mutant.name)
        return result if result is not None and result.fingerprint == mutant.fingerprint else None

    def add(self, result: Result) -> None:
        """Store a result."""
        self._results[result.name] = result
        with self._path.open("a") as file:
            file.write(json.dumps(asdict(result)) + "\n")


def read_accepted(path: Path) -> dict[str, str]:
    """Return the reason of every accepted survivor.

    Raises:
        ValueError: an entry without a name or a reason, or twice.
    """
    accepted: dict[str, str] = {}
    for entry in tomllib.loads(path.read_text()).get("accepted", []):
        name, reason = entry.get("mutant", ""), entry.get("reason", "").strip()
        if not name or not reason or name in accepted:
            raise ValueError(f"{path}: an accepted mutant needs a name, once, and a reason: {name or entry}")
        accepted[name] = reason
    return accepted


@dataclass(frozen=True)
class Score:
    """Counts of mutants, for one module or for all."""

    mutants: int = 0
    by_tests: int = 0
    by_simulation: int = 0
    accepted: int = 0
    survived: int = 0
    """Survivors that are not accepted."""

    @property
    def tried(self) -> int:
        """Mutants with a result."""
        return self.by_tests + self.by_simulation + self.accepted + self.survived

    @property
    def share(self) -> float:
        """The fraction killed, among the mutants that were tried and are not accepted."""
        counted = self.tried - self.accepted
        return (self.by_tests + self.by_simulation) / counted if counted else 1.0

    def __add__(self, other: Score) -> Score:
        """Add the counts."""
        mine, theirs = asdict(self), asdict(other)
        return Score(**{name: mine[name] + theirs[name] for name in mine})


@dataclass(frozen=True)
class Summary:
    """The results of all mutants."""

    scores: Mapping[str, Score]
    """By module."""
    survivors: Sequence[Mutant]
    """Survivors that are not accepted."""
    unreached: Collection[str]
    """Names of the survivors that no fast test executes. They may be dead code."""
    stale: Sequence[str]
    """Accepted names that are now killed, or that no longer name a mutant."""

    @property
    def total(self) -> Score:
        """All modules together."""
        return sum(self.scores.values(), Score())

    @property
    def is_complete(self) -> bool:
        """Whether every mutant has a result."""
        return self.total.tried == self.total.mutants

    def text(self) -> str:
        """Return the summary in Markdown."""
        lines = [
            "# Mutants",
            "",
            "| module | mutants | tests | simulation | accepted | survived | not tried | killed |",
        ]
        lines.append("| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |")
        lines += [_row(name, score) for name, score in [*self.scores.items(), ("all", self.total)]]
        note = (
            "*Killed* is the share of the mutants that were tried and are not accepted. It covers only these modules."
        )
        lines += ["", note, "", "## Survivors", ""]
        lines += [self._survivor(mutant) for mutant in self.survivors]
        if self.stale:
            lines += ["", "## Accepted, but killed now or gone", "", *(f"- `{name}`" for name in self.stale)]
        return "\n".join(lines) + "\n"

    def _survivor(self, mutant: Mutant) -> str:
        remark = "; no fast test executes it" if mutant.name in self.unreached else ""
        return f"- {mutant.module}:{mutant.line} ({mutant.operator}{remark})\n  `{mutant.name}`"


def _row(name: str, score: Score) -> str:
    counts = [score.mutants, score.by_tests, score.by_simulation, score.accepted, score.survived]
    cells = [name, *map(str, counts), str(score.mutants - score.tried), f"{100 * score.share:.1f} %"]
    return f"| {' | '.join(cells)} |"


def summarise(
    mutants: Iterable[Mutant],
    log: ResultLog,
    evidence: Callable[[Mutant], Evidence],
    accepted: Mapping[str, str],
    omitted: Collection[str] = (),
) -> Summary:
    """Summarize the stored results of `mutants`. `omitted` are the modules that this run does not mutate."""
    scores: dict[str, Score] = {}
    survivors: list[Mutant] = []
    excused: set[str] = set()
    unknown: set[str] = set()
    unreached: set[str] = set()
    for mutant in mutants:
        result = log.find(mutant, evidence(mutant))
        score = Score(mutants=1)
        if result is None:
            unknown.add(mutant.name)
        elif result.fate is Fate.TESTS:
            score = Score(mutants=1, by_tests=1)
        elif result.fate is Fate.SIMULATION:
            score = Score(mutants=1, by_simulation=1)
        elif mutant.name in accepted:
            excused.add(mutant.name)
            score = Score(mutants=1, accepted=1)
        else:
            survivors.append(mutant)
            if not result.is_reached:
                unreached.add(mutant.name)
            score = Score(mutants=1, survived=1)
        scores[mutant.module] = scores.get(mutant.module, Score()) + score
    elsewhere = {name for name in accepted if name.partition(":")[0] in omitted}
    stale = sorted(set(accepted) - excused - unknown - elsewhere)
    return Summary(scores, survivors, unreached, stale)
