"""Searches for the settings that cure the findings of a rehearsal. No I/O.

Each *trial* repeats the rehearsal with further settings. They are kept only if a finding is gone, no new one has
appeared, and the service still does what it did for its clients. Agreement alone proves little: instances that have
forgotten every login agree too.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Final, NamedTuple

from replica_manager.services.errors import ServiceError
from replica_manager.services.rehearsal.findings import DIAGNOSTIC, Cause, Finding, Outcome, Result
from replica_manager.services.rehearsal.places import BODY, HEADER
from replica_manager.services.rehearsal.settings import Setting

TRIALS_MAX: Final = 24
HELPED, NO_EFFECT = "helped", "did not help"
_RANK: Final = attrgetter("rank")
_TIMED: Final = (Cause.BACKGROUND, Cause.UNCAPTURED, Cause.FAILURE, Cause.FAILED_REQUEST, Cause.UNFINISHED)
"""The causes that depend on timing, so that a finding may be absent from a trial by chance."""


class Remedy(NamedTuple):
    """Settings that belong together, and that might cure some findings."""

    settings: tuple[Setting, ...]
    rank: int
    """Remedies with a lower rank do less harm, and are tried first."""
    cost: str
    """What the operator gives up."""
    cause: Cause | None = None
    """The cause of a divergence that it cures. None if a cure says nothing about the cause."""

    def __str__(self) -> str:
        return " and ".join(map(str, self.settings))


class Run(NamedTuple):
    """A rehearsal, and what was added to the description for it."""

    remedies: tuple[Remedy, ...]
    result: Result
    cured: tuple[Finding, ...] = ()
    """The findings of earlier runs that are gone, each with its cure."""

    @property
    def settings(self) -> list[Setting]:
        """Those of all remedies."""
        return _settings(self.remedies)


class Trial(NamedTuple):
    """Settings that were tried in addition to those that had helped so far."""

    settings: str
    verdict: str


Propose = Callable[[Finding, Run], list[Remedy]]
Rehearse = Callable[[Sequence[Setting], Result, Sequence[Finding]], Result]
"""Rehearses with settings. It gets the result so far, and may stop once all the given findings have recurred."""


class Search:
    """One search. `best` is valid at any time, so an interrupted search has a result too."""

    def __init__(self, first: Result, propose: Propose, rehearse: Rehearse, report: Callable[[str], None]) -> None:
        self.first = first
        self.best = Run((), first)
        self.trials: list[Trial] = []
        self.is_cut_short = False
        """Whether a remedy was left untried because of `TRIALS_MAX`."""
        self._propose, self._rehearse, self._report = propose, rehearse, report
        self._alone: dict[tuple[tuple[Setting, ...], object], str] = {}
        """The verdict on each single remedy for each symptom."""
        self._failed: dict[tuple[frozenset[Setting], object], str] = {}
        """The verdict on each whole set of settings that has failed, for each symptom."""
        self._is_steady: dict[object, bool] = {}
        """Whether a symptom has appeared at the same place in a second rehearsal."""

    def run(self) -> None:
        """Try remedies until none helps any more."""
        while better := self._improve(self.best, self.best.result.problems):
            self.best = better

    def explained(self, is_applied: bool) -> Result:
        """Return the first result with all cures, and with the findings that only a trial has shown.

        If the settings are applied, the findings that remain are those of the last run.
        """
        left = self.best.result.problems
        found = [finding for finding in self.best.cured if not any(other.symptom == finding.symptom for other in left)]
        found += [finding for finding in self.first.problems if not (is_applied or any(map(finding.resembles, found)))]
        found += [finding for finding in left if is_applied or not any(map(finding.resembles, found))]
        found.sort(key=lambda finding: finding.number)
        warnings = [finding for finding in found if not finding.instances]
        return replace(self.first, divergences=[finding for finding in found if finding.instances], warnings=warnings)

    def _improve(self, base: Run, findings: Sequence[Finding]) -> Run | None:
        """Return a run that cures one of `findings`, or None. Try each remedy alone first, and then combinations."""
        proposed = [(finding, sorted(self._propose(finding, base), key=_RANK)) for finding in findings]
        singles: dict[Remedy, list[Finding]] = {}
        for finding, remedies in proposed:
            for remedy in remedies:
                if (remedy.settings, finding.symptom) not in self._alone:
                    singles.setdefault(remedy, []).append(finding)
        for remedy in sorted(singles, key=_RANK):
            if isinstance(outcome := self._try(base, [remedy], singles[remedy]), Run):
                return outcome
            self._alone |= {(remedy.settings, finding.symptom): outcome for finding in singles[remedy]}
        combinations: dict[tuple[Remedy, ...], list[Finding]] = {}
        for finding, remedies in proposed:
            verdicts = {remedy: self._alone.get((remedy.settings, finding.symptom)) for remedy in remedies}
            harmless = [remedy for remedy in remedies if verdicts[remedy] in (None, NO_EFFECT)]
            if harmless:
                combinations.setdefault(tuple(harmless), []).append(finding)
        return next(filter(None, (self._combine(base, *item) for item in combinations.items())), None)

    def _combine(self, base: Run, remedies: Sequence[Remedy], targets: Sequence[Finding]) -> Run | None:
        """Try all remedies at once, and then leave out each that is not needed, the most harmful first."""
        best = self._try(base, remedies, targets)
        if not isinstance(best, Run):
            return self._combine(base, remedies[:-1], targets) if best != NO_EFFECT and remedies[1:] else None
        for remedy in reversed(remedies):
            fewer = [other for other in remedies if other != remedy]
            if fewer and isinstance(outcome := self._try(base, fewer, targets), Run):
                best, remedies = outcome, fewer
        return best

    def _try(self, base: Run, added: Sequence[Remedy], targets: Sequence[Finding]) -> Run | str:
        """Return the run with the added remedies if they help, and otherwise the verdict.

        If they help but cause new findings, search for a cure of those too.
        """
        remedies, name = (*base.remedies, *added), " and ".join(map(str, added))
        keys = [(frozenset(_settings(remedies)), finding.symptom) for finding in targets]
        if all(key in self._failed for key in keys):
            return self._failed[keys[0]]
        if _is_about_history(added) and not any(self._is_steady.get(target.symptom, True) for target in targets):
            return NO_EFFECT
        if len(self.trials) >= TRIALS_MAX:
            self.is_cut_short = True
            return NO_EFFECT
        self._report(f"trying {name}")
        try:
            run = _next_run(base, added, targets, self._rehearse(_settings(remedies), base.result, targets))
            verdict = _verdict(base.result, run.result, _settings(added), targets)
            for target in targets:
                if _recurs(target, run.result):
                    self._is_steady.setdefault(target.symptom, True)
            if verdict == HELPED and _is_about_history(added) and not self._control(base, run, targets):
                verdict = "proves nothing: the finding comes and goes without it too"
        except ServiceError as error:
            run, verdict = base, f"cannot be used: {error}"
        caused = _caused(base, added, run) if verdict == HELPED else []
        if caused:
            verdict = f"helped, but caused a new finding in {caused[0].subject or caused[0].cause.value}"
        self.trials.append(Trial(name, verdict))
        self._report(f"that {verdict}")
        if verdict == HELPED:
            return run
        self._failed |= dict.fromkeys(keys, verdict)
        # A directory that has become state may have a log in it, which another setting excludes.
        while caused and (better := self._improve(run, caused)):
            run, caused = better, _caused(base, added, better)
            if not caused:
                return run
        return verdict

    def _control(self, base: Run, run: Run, targets: Sequence[Finding]) -> bool:
        """Return whether a cured target recurs without the cure. If it does not, it may have vanished by chance."""
        cured = [target for target in targets if is_cured(target, run.result)]
        if not any(target.symptom in self._is_steady for target in cured):
            self._report("repeating the rehearsal without that")
            result = self._rehearse(base.settings, base.result, cured)
            self._is_steady |= {target.symptom: _recurs(target, result) for target in cured}
        return any(self._is_steady.get(target.symptom) for target in cured)


def is_cured(finding: Finding, result: Result) -> bool:
    """Return whether another rehearsal has reached a place where the finding appeared, and has none like it."""
    return bool(finding.sightings & result.compared) and not any(map(finding.resembles, result.problems))


def _is_about_history(remedies: Sequence[Remedy]) -> bool:
    return all(remedy.cause is Cause.FIRST_REQUEST for remedy in remedies)


def _recurs(finding: Finding, result: Result) -> bool:
    """Return whether `result` has the finding again at the same place, and not only on the diagnostic instance."""
    similar = (other for other in result.divergences if other is not finding and finding.resembles(other))
    return any(other.sightings & finding.sightings and other.instances != [DIAGNOSTIC] for other in similar)


def _next_run(base: Run, added: Sequence[Remedy], targets: Sequence[Finding], result: Result) -> Run:
    """Return the run of a trial. A finding of `base` that is absent, but not shown to be cured, is added to `result`.

    A finding that depends on timing counts as cured only by a trial that was meant for it.
    """
    cured = list(base.cured)
    for finding in base.result.problems:
        if is_cured(finding, result) and (finding in targets or finding.cause not in _TIMED):
            cured.append(_with_cure(finding, added))
        elif not any(map(finding.resembles, result.problems)):
            (result.divergences if finding.instances else result.warnings).append(finding)
    return Run((*base.remedies, *added), result, tuple(cured))


def _caused(base: Run, added: Sequence[Remedy], run: Run) -> list[Finding]:
    """Return the new findings for which the added remedies are to blame.

    Neither more state nor fewer headers can make replies differ. The earlier run has missed such a finding by chance.
    """
    spares_replies = all(setting.key[0] in ("state", "replies") for setting in _settings(added))
    found = _new_findings(base.result, run.result)
    return [finding for finding in found if not (spares_replies and finding.subject.startswith((BODY, HEADER)))]


def _new_findings(before: Result, after: Result) -> list[Finding]:
    """Return the findings at requests that had none. Elsewhere, one difference may have concealed another.

    So may a file outside the stores, since no write is refused in a rehearsal that has seen one.
    """
    affected = {step for finding in before.divergences for _, step in finding.sightings}
    clean = {(instance, step) for instance, step in before.compared if step not in affected}
    candidates = [finding for finding in after.problems if finding.sightings & clean]
    candidates = [finding for finding in candidates if finding.cause is not Cause.REFUSED_WRITE]
    return [finding for finding in candidates if not any(map(finding.resembles, before.problems))]


def _verdict(before: Result, after: Result, settings: Sequence[Setting], targets: Sequence[Finding]) -> str:
    if not any(is_cured(finding, after) for finding in targets):
        return NO_EFFECT
    pairs = list(zip(before.outcomes, after.outcomes, strict=False))
    keys = {setting.key[-1] for setting in settings}
    loss = _failure(before, after, pairs) or _lost_writes(pairs, "state_exclude" in keys)
    return f"only hides the finding: {loss}" if loss else HELPED


def _failure(before: Result, after: Result, pairs: Sequence[tuple[Outcome, Outcome]]) -> str:
    for old, new in pairs:
        is_other = old.is_asked and old.status != new.status and {old.status, new.status} != {200, 304}
        if old.status < 400 and is_other:
            return f"request {old.number} gets status {new.status} instead of {old.status}"
    has_failed = len(pairs) < len(before.outcomes) or after.failure_count > before.failure_count
    return "more requests fail" if has_failed else ""


def _lost_writes(pairs: Sequence[tuple[Outcome, Outcome]], excludes_files: bool) -> str:
    """Describe a client's change that no longer stores anything, or return the empty string.

    If an exclusion also ends the writes of other requests, the excluded file is a log and not the clients' data.
    """
    lost = [old for old, new in pairs if old.has_written and not new.has_written]
    changes = [old for old in lost if old.is_change]
    is_log = excludes_files and len(changes) < len(lost)
    return f"request {changes[0].number} no longer stores anything" if changes and not is_log else ""


def _with_cure(finding: Finding, remedies: Sequence[Remedy]) -> Finding:
    """Return the finding with its cure, and with the cause that the cure implies, which is better than a guess."""
    finding = replace(finding, cure=" and ".join(map(str, remedies)))
    causes = [remedy.cause for remedy in remedies if remedy.cause]
    if finding.instances and causes and finding.cause not in causes:
        finding.cause, finding.evidence = causes[0], "the instances agree with the setting below"
    return finding


def _settings(remedies: Sequence[Remedy]) -> list[Setting]:
    return [setting for remedy in remedies for setting in remedy.settings]
