"""Formats the result of a rehearsal as 80-column text or as JSON. No I/O."""

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Any, Final

from replica_manager.services.rehearsal.cures import TRIALS_MAX, Search
from replica_manager.services.rehearsal.findings import Cause, Excerpt, Finding, Result, grouped
from replica_manager.services.rehearsal.messages import printable

WIDTH: Final = 80
_LABEL_WIDTH: Final = 16
_CONTEXT_WIDTH: Final = 20
_REQUEST_WIDTH: Final = 3 * WIDTH
_LISTED_MAX: Final = 8
_KEPT: Final = "The server is kept: each request costs four executions, with f = 1."
_REPLACEABLE: Final = "The server is replaceable: each request costs two executions, with f = 1."
_REFUTED: Final = "The server is run as replaceable, at two executions of each request, but needs to be kept, at four."
_FORGOTTEN: Final = (
    "After a graceful restart, the reply to {} was different. "
    "What the server has only in memory is lost at each such restart, as in a recovery."
)


def render_text(result: Result, search: Search | None = None, fixed_file: str = "") -> str:
    """Return the report as text. If the settings were written to `fixed_file`, it ends with what remains."""
    shown = search.explained(bool(fixed_file)) if search else result
    divergences, warnings = shown.divergences, shown.warnings
    result = search.best.result if search and fixed_file else shown
    blocks = [list(_finding_lines("Divergence", finding)) for finding in grouped(divergences)]
    blocks += [list(_finding_lines("Warning", finding)) for finding in grouped(warnings)]
    blocks += [list(_status_lines(result, status)) for status in sorted(result.error_requests)]
    blocks += [list(_contact_lines(result))] if result.contacts else []
    blocks += [list(_trial_lines(search))] if search and search.trials else []
    blocks += [list(_recommendation_lines(search, fixed_file))] if search and search.best.remedies else []
    return "\n\n".join("\n".join(lines) for lines in [*blocks, _summary_lines(result)])


def announcement(finding: Finding, *, is_first: bool, is_explained: bool) -> str:
    """Return the progress message for a new divergence. That of the first has all that is known so far."""
    place = finding.excerpts[0].place if finding.excerpts else f"{finding.cause.value} {finding.subject}".strip()
    lines = [*_observed_lines(finding), *(_cause_lines(finding) if is_explained else ())] if is_first else []
    number = f"{finding.number}: " if finding.number else ""
    return "\n".join([f"{number}DIVERGENCE: {printable(place.encode())}", *lines])


def to_document(result: Result, search: Search | None = None, fixed_file: str = "") -> dict[str, Any]:
    """Return the report as a JSON document. It is about the description as it is now, with any written settings."""
    shown = search.explained(bool(fixed_file)) if search else result
    fixed = [finding for found in (shown.divergences, shown.warnings) for finding in grouped(found) if finding.cure]
    result = search.best.result if search and fixed_file else shown
    remedies = search.best.remedies if search else ()
    return {
        "service": result.service,
        "server": "kept" if result.is_kept else "replaceable",
        "executions": 4 if result.is_kept else 2,
        "complete": result.is_complete,
        "requests": result.request_count,
        "writes": result.write_count,
        "writes_without_request": result.own_write_count,
        "changed_by_restart": result.forgotten_pages,
        "ready": result.is_ready,
        "methods": result.methods,
        "store_writes": result.store_writes,
        "statuses": result.statuses,
        "error_requests": dict(sorted(result.error_requests.items())),
        "divergences": list(map(_finding_document, grouped(result.divergences))),
        "warnings": list(map(_finding_document, grouped(result.warnings))),
        "outside": list(map(asdict, result.contacts)),
        "missing_rules": result.missing_rules,
        "doubts": result.doubts,
        "trials": [trial._asdict() for trial in search.trials] if search else [],
        "recommended": [{**item._asdict(), "cost": remedy.cost} for remedy in remedies for item in remedy.settings],
        "fixed": list(map(_finding_document, fixed)) if fixed_file else [],
    }


def _finding_document(finding: Finding) -> dict[str, Any]:
    differences = [
        {
            "place": excerpt.place,
            "offset": excerpt.offset,
            "excerpt_offset": excerpt.start,
            "expected": None if excerpt.expected is None else printable(excerpt.expected),
            "actual": None if excerpt.actual is None else printable(excerpt.actual),
        }
        for excerpt in finding.excerpts
    ]
    return {
        "cause": finding.cause.value,
        **finding.cause.explanation._asdict(),
        "evidence": finding.evidence,
        "number": finding.number,
        "request": finding.request,
        "instances": finding.instances,
        "differences": differences,
        "repeats": finding.repeats,
        "files": finding.files,
        "cure": finding.cure,
    }


def _finding_lines(title: str, finding: Finding) -> Iterator[str]:
    yield f"{title} at request {finding.number}" if finding.number else title
    yield from _observed_lines(finding)
    yield from _cause_lines(finding)
    cure = finding.cure and f"In a trial, this was cured by {finding.cure}."
    yield from _field("next step", cure or finding.cause.explanation.remedy)


def _observed_lines(finding: Finding) -> Iterator[str]:
    ellipsis = "..." if len(finding.request) > _REQUEST_WIDTH else ""
    yield from _field("request", finding.request[:_REQUEST_WIDTH] + ellipsis)
    yield from _field("again at", _listed(finding.repeats))
    yield from _field("instances", ", ".join(finding.instances))
    yield from _field("files", "" if finding.files == [finding.evidence] else _listed(finding.files))
    for excerpt in finding.excerpts:
        yield from _excerpt_lines(excerpt, finding.instances[0])


def _cause_lines(finding: Finding) -> Iterator[str]:
    explanation = finding.cause.explanation
    yield from _field("likely cause" if finding.instances else "cause", f"{finding.cause.value}: {explanation.summary}")
    yield from _field("evidence", finding.evidence)


def _trial_lines(search: Search) -> Iterator[str]:
    yield "Settings that were tried"
    for trial in search.trials:
        yield from _field("tried", f"{trial.settings}: {trial.verdict}")
    if search.is_cut_short:
        yield f"The search stopped after {TRIALS_MAX} trials."


def _recommendation_lines(search: Search, fixed_file: str) -> Iterator[str]:
    yield f"Written to {fixed_file}" if fixed_file else "Recommended settings"
    for remedy in search.best.remedies:
        yield from _field("setting", str(remedy))
        yield from _field("cost", remedy.cost)
    if not fixed_file:
        yield from _field("would leave", _findings_left(search.best.result))
    step = "Run `spare image build`." if fixed_file else "Write them into the description, or rehearse with --fix."
    yield from _field("next step", step)


def _findings_left(result: Result) -> str:
    causes = dict.fromkeys(finding.cause.value for finding in result.problems)
    return ", ".join(causes) or "no finding"


def _listed(items: Sequence[object]) -> str:
    more = f" and {len(items) - _LISTED_MAX} more" if len(items) > _LISTED_MAX else ""
    return ", ".join(map(str, items[:_LISTED_MAX])) + more


def _excerpt_lines(excerpt: Excerpt, instance: str) -> Iterator[str]:
    has_both = excerpt.expected is not None and excerpt.actual is not None
    yield from _field("differs in", f"{excerpt.place}, from byte {excerpt.offset}" if has_both else excerpt.place)
    shared = excerpt.offset - excerpt.start
    context = printable((excerpt.expected or b"")[:shared])[-_CONTEXT_WIDTH:]
    for name, value in (("warm", excerpt.expected), (instance, excerpt.actual)):
        text = "(absent)" if value is None else context + printable(value[shared:])
        yield f"  {name:<{_LABEL_WIDTH - 2}}{text}"[:WIDTH]
    if has_both:
        yield " " * (_LABEL_WIDTH + len(context)) + "^"


def _field(label: str, text: str) -> list[str]:
    """Wrap text that may come from the service; control characters must not reach the terminal."""
    text = "".join(character if character.isprintable() else "?" for character in text)
    first, rest = f"  {label}".ljust(_LABEL_WIDTH), " " * _LABEL_WIDTH
    return textwrap.wrap(text, WIDTH, initial_indent=first, subsequent_indent=rest, break_on_hyphens=False)


def _status_lines(result: Result, status: int) -> Iterator[str]:
    count, requests = result.statuses[status], result.error_requests[status]
    yield f"Status {status} for {_count(count, 'request')}{', such as' if count > len(requests) else ''}:"
    for request in requests:
        yield f"  {request}" if len(request) <= WIDTH - 2 else f"  {request[: WIDTH - 5]}..."


def _contact_lines(result: Result) -> Iterator[str]:
    yield "Mail and outside calls; none was sent"
    for contact in result.contacts:
        yield from _field(contact.kind, f"from {contact.target or '<>'}" if contact.kind == "mail" else contact.target)
        allowed = f"allowed by {contact.rule}" if contact.rule else "NOT ALLOWED"
        first = f"at request {contact.number}" if contact.number else "in the warm-up"
        yield from _field("", f"{contact.count} x, first {first}; {allowed}")
    if result.missing_rules:
        yield "\nThese lines of service.toml would allow the others:\n"
        yield result.missing_rules.rstrip("\n")


def _summary_lines(result: Result) -> list[str]:
    divergences, warnings = grouped(result.divergences), grouped(result.warnings)
    counts = f"{_count(len(divergences), 'divergence')}, {_count(len(warnings), 'warning')}"
    idle = ", ".join(name for name, count in result.daemon_writes.items() if not count)
    again = "Fix these findings and run" if divergences or warnings else "Run"
    is_refuted = any(finding.cause is Cause.NOT_REPLACEABLE for finding in divergences)
    own = result.own_write_count
    sentences = [
        _KEPT if result.is_kept else _REFUTED if is_refuted else _REPLACEABLE,
        f"Replayed {_count(result.request_count, 'request')}; {result.write_count} changed the state.",
        f"The server also changed it in {_count(own, 'run')} without a request." if own else "",
        f"Methods: {_counted(result.methods)}." if result.methods else "",
        f"Statuses: {_counted(result.statuses)}." if result.statuses else "",
        f"Writes by store: {_counted(result.store_writes)}." if result.store_writes else "",
        f"Writes by daemon: {_counted(result.daemon_writes)}." if result.daemon_writes else "",
        f"The work of {idle} was not tested. If it had any, check that it gets done in a cell." if idle else "",
        _FORGOTTEN.format(_listed(result.forgotten_pages)) if result.forgotten_pages else "",
        "" if result.is_complete else f"The rehearsal stopped early. {again} it again.",
        *result.doubts,
    ]
    lines = [line for sentence in sentences for line in textwrap.wrap(sentence, WIDTH, break_on_hyphens=False)]
    return [*lines, f"{result.service}: {counts}; {'ready' if result.is_ready else 'not shown to be ready'}"]


def _counted(counts: dict[Any, int]) -> str:
    return ", ".join(f"{count} x {name}" for name, count in counts.items())


def _count(number: int, noun: str) -> str:
    return f"{number or 'no'} {noun}{'' if number == 1 else 's'}"
