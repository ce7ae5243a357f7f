"""Mutation testing of the cores: `python -m tests.mutation [--hours 2] [--sample 60]`, or `make mutants`.

Resumes the previous run. Results are in var/mutants/results.jsonl, and a summary in var/mutants/summary.md.
Exit code: 1 if fewer than 95 % of the mutants were killed, 2 if some have not been tried yet, 130 after Ctrl-C.
"""

import argparse
import signal
import sys
import time
from pathlib import Path

from tests.mutation.children import TrialBroken
from tests.mutation.jury import SEEDS, TESTS, Jury, measured
from tests.mutation.mutants import ROOT, default_modules, target_modules
from tests.mutation.results import SCORE_MIN, ResultLog, Summary, read_accepted, summarise
from tests.mutation.run import Run, RunSettings, all_mutants, alone

DIRECTORY = ROOT / "var" / "mutants"
ACCEPTED = Path(__file__).with_name("accepted.toml")


def main() -> int:
    """Parse the arguments, run, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.mutation", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("modules", nargs="*", help="mutate only these files")
    parser.add_argument("--further", action="store_true", help="mutate the files that a default run leaves out")
    parser.add_argument("--hours", type=float, default=2.0, help="start no trial after this many hours (default: 2)")
    parser.add_argument("--jobs", type=int, default=2, help="parallel trials (default: 2)")
    parser.add_argument("--sample", type=int, default=0, help="try only this many mutants, chosen at random")
    parser.add_argument("--tests", nargs="+", default=TESTS, help="test files and directories (default: the cores')")
    parser.add_argument("--seeds", type=int, default=SEEDS, help=f"seeds of each simulator (default: {SEEDS})")
    parser.add_argument("--list", action="store_true", help="list the mutants without trying them")
    parser.add_argument(
        "--directory", type=Path, default=DIRECTORY, help="directory for results (default: var/mutants)"
    )
    options = parser.parse_args()
    targets = set(target_modules(ROOT))
    if unknown := sorted(set(options.modules) - targets):
        parser.error(f"no coverage is measured for {unknown[0]}; add it to FURTHER_TARGETS in mutants.py")
    if options.further:
        options.modules += sorted(targets - {*default_modules(ROOT), *options.modules})
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # save results on SIGTERM too
    settings = RunSettings(
        options.hours, max(1, options.jobs), options.sample, options.modules, options.tests, options.seeds
    )
    if options.list:
        print(*(f"{mutant.line}\t{mutant.name}" for mutant in all_mutants(ROOT, settings.modules)), sep="\n")
        return 0
    try:
        with alone(options.directory):
            return run(settings, options.directory)
    except BlockingIOError:
        print(f"error: another run is using {options.directory}; wait for it, or stop it", file=sys.stderr)
    except (TrialBroken, AssertionError, ValueError) as error:
        print(f"error: {error}", file=sys.stderr)
    except KeyboardInterrupt:
        print("interrupted; run the same command to resume", file=sys.stderr)
        return 130
    return 1


def run(settings: RunSettings, directory: Path) -> int:
    """Try the mutants that have no result yet, then write and print the summary."""
    accepted = read_accepted(ACCEPTED)
    print("listing all mutants …", file=sys.stderr, flush=True)
    mutants = all_mutants(ROOT, settings.modules)
    log = ResultLog(directory / "results.jsonl")
    jury = Jury(measured(ROOT, directory, settings.jobs, settings.tests, settings.seeds), log.killers())
    for name in jury.failed:
        print(f"ignoring a test that fails without any mutant: {name}", file=sys.stderr)
    todo = [mutant for mutant in mutants if log.find(mutant, jury.evidence(mutant)) is None]
    chosen = todo[: settings.sample] if settings.sample else todo
    print(f"{len(mutants)} mutants, {len(todo)} without a result", file=sys.stderr, flush=True)
    omitted = set(target_modules(ROOT)) - set(settings.modules or default_modules(ROOT))
    started = time.monotonic()
    trial_run = Run(directory, settings, log, jury, accepted) if chosen else None
    try:
        if trial_run is not None:
            trial_run.go(chosen)
    finally:
        summary = summarise(mutants, log, jury.evidence, accepted, omitted)
        _report(summary, directory)
        _estimate(trial_run.tried if trial_run else 0, time.monotonic() - started, len(todo))
    return _exit_code(summary)


def _report(summary: Summary, directory: Path) -> None:
    (directory / "summary.md").write_text(summary.text())
    print(summary.text())


def _estimate(tried: int, seconds: float, todo: int) -> None:
    if tried:
        rest_s = (todo - tried) * seconds / tried
        print(f"{tried} mutants in {seconds:.0f} s; {todo - tried} more take about {rest_s / 60:.0f} minutes")


def _exit_code(summary: Summary) -> int:
    if summary.total.share < SCORE_MIN:
        return 1
    return 0 if summary.is_complete else 2


if __name__ == "__main__":
    sys.exit(main())
