"""Runs psql scripts against a proxy and against PostgreSQL alone, and compares the output of each statement.

Each script gets an empty database on the replicas of `tests.postgres.replicas`. If PGHOST is set, the scripts instead
run one after the other on the proxy that the PG* variables select, whose database must be empty at first.

    equal      the same rows, command tag, notices and error fields, except the place in the server's source code
    reordered  the same rows in another order, which ORDER BY, if there is one, does not decide
    refused    the proxy answers with SQLSTATE 0A000 and a reason
    following  PostgreSQL gives the proxy's output too, once the refused statements fail there as well
    different  anything else, including a statement on which the replicas differ; the exit status is then 1
"""

import argparse
import difflib
import itertools
import os
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from exec_wrapper.protocol.sql import requests
from replica_manager.proxy.postgresql.cell import Disagreement
from tests.postgres.plain import Environment, plain_server, run_client
from tests.postgres.replicas import Replicas, running_replicas

VERDICTS = EQUAL, REORDERED, REFUSED, FOLLOWING, DIFFERENT = "equal", "reordered", "refused", "following", "different"
_FIELD_END, _ROW_END = "\x1f|", "\x1e\n"
# In single-step mode, psql prints each statement between two banners. Commands such as \d get the same ones.
_BANNERS = re.compile(r"\*\*\*\(Single step mode.*\n((?s:.*?))\n\*\*\*\(press return.*\n")
_DESCRIBE = re.compile(r"^\\(?:d|s[fv]|z).*", re.MULTILINE)
_PLACES = re.compile(r"^LOCATION:  .*\n|psql:\S+:\d+: ", re.MULTILINE)
_UNSUPPORTED = re.compile(r"psql:\S+:(\d+): ERROR:  0A000: (.*)")


class Statement(NamedTuple):
    text: str
    output: str
    refused_line: int = 0
    """Where the statement ends in its script, if it was answered with 0A000."""


_MISSING = Statement("", "(not executed)\n")


class Finding(NamedTuple):
    verdict: str
    text: str
    expected: str
    found: str


def run_script(environment: Environment, script: str) -> list[Statement]:
    def announce(command: re.Match[str]) -> str:
        quoted = command[0].replace("\\", "\\\\").replace("'", "''")
        return rf"\echo '***(Single step mode\n{quoted}\n***(press return' {command[0]}"

    with tempfile.NamedTemporaryFile("w", errors="surrogateescape") as file:
        print(_DESCRIBE.sub(announce, script), file=file, flush=True)
        layout = ["-A", "-F", _FIELD_END, "-R", _ROW_END, "-P", "null=(null)", "-v", "VERBOSITY=verbose"]
        printed = run_client(environment, "psql", "-Xw", "--single-step", *layout, "-f", file.name, check=False)
    _, *parts = _BANNERS.split(printed)
    assert parts, f"psql has executed no statement: {printed}"
    statements = []
    for text, output in zip(parts[::2], parts[1::2], strict=True):
        error = _UNSUPPORTED.search(output)
        line = int(error[1]) if error and error[2] != Disagreement().text else 0
        statements.append(Statement(text, _PLACES.sub("", output), line))
    return statements


def compare(script: str, front: Environment, new_plain: Callable[[], Environment]) -> tuple[list[Finding], str]:
    """Return a finding for each statement, and the script in which the refused statements fail on any server."""
    found = run_script(front, script)
    pairs = list(_aligned(found, run_script(new_plain(), script)))
    refused = [one for one, expected in pairs if one.refused_line and one.output != expected.output]
    degraded = _with_failures(script, refused)
    again = _aligned(found, run_script(new_plain(), degraded)) if refused else pairs
    after_refusals = {id(one): expected for one, expected in again if one is not _MISSING}
    findings = []
    for one, expected in pairs:
        verdict, second = _verdict(one, expected), after_refusals.get(id(one), expected)
        if one in refused:
            verdict = REFUSED
        elif verdict == DIFFERENT and _verdict(one, second) != DIFFERENT:
            verdict = FOLLOWING
        wanted = second if verdict == DIFFERENT else expected
        findings.append(Finding(verdict, one.text or expected.text, wanted.output, one.output))
    return findings, degraded


def _aligned(found: list[Statement], expected: list[Statement]) -> Iterator[tuple[Statement, Statement]]:
    """The statements that psql sends can depend on results, and end with the connection."""
    matcher = difflib.SequenceMatcher(None, [one.text for one in found], [one.text for one in expected], autojunk=False)
    blocks = [("", 0, len(found), 0, len(found))] if len(found) == len(expected) else matcher.get_opcodes()
    for _, start, end, other_start, other_end in blocks:
        yield from itertools.zip_longest(found[start:end], expected[other_start:other_end], fillvalue=_MISSING)


def _with_failures(script: str, refused: list[Statement]) -> str:
    """Put a syntax error before each of these statements. One that psql has generated stays as it is."""
    for one in refused:
        end = len("\n".join(script.split("\n")[: one.refused_line]))
        pattern = r"\s+".join(map(re.escape, one.text.split())).replace(";", r"\\?;")
        matches = list(re.finditer(pattern, script[:end]))
        if matches and "\n" not in script[matches[-1].end() : end].strip():
            script = f"{script[: matches[-1].start()]}REFUSED {script[matches[-1].start() :]}"
    return script


def _verdict(one: Statement, expected: Statement) -> str:
    if one.output == expected.output:
        return EQUAL
    return REORDERED if is_reordering(one.text, one.output, expected.output) else DIFFERENT


def is_reordering(text: str, first: str, second: str) -> bool:
    """Return whether two outputs differ only in an order that the statement leaves open.

    This does not use the product's analysis of ORDER BY. It understands only the names and numbers of columns.
    """
    text = " ".join(text.lower().split())
    if text.startswith("copy") and "order by" not in text and "header" not in text:
        return Counter(first.split("\n")) == Counter(second.split("\n"))
    ours, theirs = first.split(_ROW_END), second.split(_ROW_END)
    is_permutation = (ours[0], ours[-1], Counter(ours)) == (theirs[0], theirs[-1], Counter(theirs))
    if not is_permutation or text.startswith(("\\", "explain", "fetch", "execute")):
        return False
    if "order by" not in text:
        return True
    names = ours[0].rpartition("\n")[2].split(_FIELD_END)
    columns = {name: at for at, name in enumerate(names) if names.count(name) == 1}
    columns |= {str(at + 1): at for at in range(len(names))}
    keys = [re.sub(r" (asc|desc)$", "", key.strip(" ;")) for key in text.rpartition("order by")[2].split(",")]
    return all(
        key in columns and one.split(_FIELD_END)[columns[key]] == other.split(_FIELD_END)[columns[key]]
        for one, other in zip(ours[1:-1], theirs[1:-1], strict=True)
        for key in keys
    )


def keep_changing(replicas: Replicas, rotate_every: int, reload_every: int) -> None:
    """Let replicas execute that got their state from updates and snapshots. The periods are in requests; 0 is never."""
    numbers = itertools.count(1)

    def change(request: requests.Request) -> None:
        number = next(numbers)
        if rotate_every and number % rotate_every == 0:
            replicas.rotate()
        if reload_every and number % reload_every == 0:
            replicas.reload()

    replicas.before_request = change


def _print_details(finding: Finding) -> None:
    lines = (re.sub("[\x1e\x1f]", "", one).splitlines() for one in (finding.expected, finding.found))
    print(f"{finding.verdict}: {' '.join(finding.text.split())[:300]}")
    for line in itertools.islice(difflib.unified_diff(*lines, n=0, lineterm=""), 3, 15):
        print("   ", line[:200])


def _print_row(name: str, *cells: object) -> None:
    print(f"{name:24}", *(f"{cell:>10}" for cell in cells), flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scripts", nargs="+", type=Path, metavar="SCRIPT")
    parser.add_argument("--show", action="append", choices=VERDICTS, default=[DIFFERENT], help="list these too")
    parser.add_argument("--rotate-every", type=int, default=17, metavar="REQUESTS", help="0 for never")
    parser.add_argument("--reload-every", type=int, default=101, metavar="REQUESTS", help="0 for never")
    options = parser.parse_args()
    given = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("PG")}
    total, earlier, has_diverged = Counter[str](), list[str](), False
    with ExitStack() as stack:
        plain = stack.enter_context(plain_server())
        replicas = None if "PGHOST" in given else stack.enter_context(running_replicas())
        front = replicas.environment if replicas else given

        def new_plain() -> Environment:
            environment = plain.empty_database(front.get("PGUSER", "app"))
            for script in earlier:
                run_script(environment, script)
            return environment

        _print_row("script", "statements", *VERDICTS)
        for path in options.scripts:
            if replicas:
                replicas.reset()
                keep_changing(replicas, options.rotate_every, options.reload_every)
            findings, degraded = compare(path.read_text(errors="surrogateescape"), front, new_plain)
            total += (counts := Counter(one.verdict for one in findings))
            _print_row(path.name, counts.total(), *(counts[verdict] for verdict in VERDICTS))
            for finding in findings:
                if finding.verdict in options.show and finding.found != _MISSING.output:
                    _print_details(finding)
            if replicas:
                has_diverged |= not _have_equal_states(replicas)
            else:
                earlier.append(degraded)
    _print_row("all", total.total(), *(total[verdict] for verdict in VERDICTS))
    _print_row("share", "", *(f"{total[verdict] / total.total():.2%}" for verdict in VERDICTS))
    return int(has_diverged or total[DIFFERENT] > 0)


def _have_equal_states(replicas: Replicas) -> bool:
    """A failed vote does not count: either the proxy's next attempt succeeds, or the statement's output differs."""
    replicas.differences = [one for one in replicas.differences if isinstance(one, str)]
    try:
        replicas.assert_equal()
    except AssertionError as error:
        print("a replica has failed, or has another state:", error)
        return False
    return True


if __name__ == "__main__":
    sys.exit(main())
