"""Reads the checks that a model lists in its first comment, and runs Spin on one of them."""

import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

MODELS = tuple(sorted(Path(__file__).parent.glob("*.pml")))
DEPTH_MAX = 1_000_000
MEMORY_MIB_MAX = 3_000
_CHECK = re.compile(r"^ \* (Holds|Fails) \((quick|long|large)\):([\w= ]*?)(?: -- (.+))?$", re.MULTILINE)


class ModelError(Exception):
    """Raised when Spin gives no verdict: the model is malformed, or too large for a complete search."""


class Check(NamedTuple):
    """One line `Holds (quick): F=1` or `Fails (long): F=2 WITHOUT_X -- RULE: what happens` of a model."""

    model: Path
    must_hold: bool
    is_quick: bool
    is_large: bool
    defines: tuple[str, ...]
    """The bounds and switches, as `NAME` or `NAME=VALUE`."""
    remark: str

    def __str__(self) -> str:
        return " ".join((self.model.stem, *self.defines))


class Verdict(NamedTuple):
    """The result of a search."""

    violation: str
    """The assertion that failed; empty if the search was complete and none did."""
    state_count: int
    trail: str = ""
    """What the model printed on the way to the violation."""


def checks_of(model: Path) -> list[Check]:
    """Return the checks that `model` lists."""
    return [
        Check(model, outcome == "Holds", length == "quick", length == "large", tuple(defines.split()), remark)
        for outcome, length, defines, remark in _CHECK.findall(model.read_text())
    ]


def search(check: Check, *, is_traced: bool = False) -> Verdict:
    """Search all states for a failing assertion. A state in which nothing can happen is no error.

    Args:
        check: the model and its bounds.
        is_traced: search breadth first, and return the shortest way to a violation.

    Raises:
        ModelError: there is no verdict.
    """
    if shutil.which("spin") is None:
        raise ModelError("spin is not installed; run `make setup` or `apt install spin`")
    spin = ("spin", *(f"-D{define}" for define in check.defines))
    # Only a large search takes more time than the optimizer would.
    options = ("-O1" if check.is_large else "-O0", "-w", "-DSAFETY", "-DNOFAIR", f"-DMEMLIM={MEMORY_MIB_MAX}")
    with tempfile.TemporaryDirectory(prefix="spare-model-") as directory:
        shutil.copy(check.model, directory)
        _run(directory, *spin, "-a", check.model.name)
        _run(directory, "gcc", *options, *(["-DBFS"] if is_traced else []), "-o", "pan", "pan.c")
        report = _run(directory, "./pan", "-E", "-n", f"-m{DEPTH_MAX}", "-w24" if check.is_large else "-w20")
        violation = re.search(r"assertion violated +(.*) \(at depth", report)
        states = re.search(r"([\d.e+]+) states, stored", report)
        is_complete = "errors: 0" in report and not re.search("too small|not completed|MEMLIM|out of memory", report)
        # Spin reports an index beyond an array as a violated assertion, but that is a defect of the model.
        if states is None or not (violation or is_complete) or "invalid array index" in report:
            raise ModelError(f"the search of {check} has no verdict:\n{report}")
        trail = _run(directory, *spin, "-t", "-T", "-B", check.model.name) if violation and is_traced else ""
    return Verdict(violation[1] if violation else "", int(float(states[1])), trail)


def _run(directory: str, *command: str) -> str:
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise ModelError(f"{' '.join(command)} ended with code {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout
