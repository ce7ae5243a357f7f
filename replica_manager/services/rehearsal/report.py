"""Formats the result of a rehearsal as 80-column text or as JSON. No I/O."""

import textwrap
from collections.abc import Iterator
from dataclasses import asdict
from typing import Any, Final

from replica_manager.services.rehearsal.findings import Excerpt, Finding, Result
from replica_manager.services.rehearsal.messages import printable

WIDTH: Final = 80
_LABEL_WIDTH: Final = 16
_CONTEXT_WIDTH: Final = 20
_REQUEST_WIDTH: Final = 3 * WIDTH
_UNWRITTEN: Final = "No request wrote to {}. Most divergences are in writes: use the service through --listen."


def render_text(result: Result) -> str:
    """Return the report as text."""
    blocks = [list(_finding_lines("Divergence", finding)) for finding in result.divergences]
    blocks += [list(_finding_lines("Warning", finding)) for finding in result.warnings]
    blocks += [list(_status_lines(result, status)) for status in sorted(result.error_requests)]
    blocks += [list(_contact_lines(result))] if result.contacts else []
    return "\n\n".join("\n".join(lines) for lines in [*blocks, _summary_lines(result)])


def to_document(result: Result) -> dict[str, Any]:
    """Return the report as a JSON document."""
    return {
        "service": result.service,
        "complete": result.is_complete,
        "requests": result.request_count,
        "writes": result.write_count,
        "ready": result.is_ready,
        "methods": result.methods,
        "store_writes": result.store_writes,
        "statuses": result.statuses,
        "error_requests": dict(sorted(result.error_requests.items())),
        "divergences": list(map(_finding_document, result.divergences)),
        "warnings": list(map(_finding_document, result.warnings)),
        "outside": list(map(asdict, result.contacts)),
        "missing_rules": result.missing_rules,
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
    }


def _finding_lines(title: str, finding: Finding) -> Iterator[str]:
    yield f"{title} at request {finding.number}" if finding.number else title
    is_long = len(finding.request) > _REQUEST_WIDTH
    yield from _field("request", finding.request[:_REQUEST_WIDTH] + "..." * is_long)
    yield from _field("instances", ", ".join(finding.instances))
    for excerpt in finding.excerpts:
        yield from _excerpt_lines(excerpt, finding.instances[0])
    explanation = finding.cause.explanation
    yield from _field("likely cause" if finding.instances else "cause", f"{finding.cause.value}: {explanation.summary}")
    yield from _field("evidence", finding.evidence)
    yield from _field("next step", explanation.remedy)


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
    counts = f"{_count(len(result.divergences), 'divergence')}, {_count(len(result.warnings), 'warning')}"
    sentences = [
        f"Replayed {_count(result.request_count, 'request')}; {result.write_count} changed the state.",
        f"Methods: {_counted(result.methods)}." if result.methods else "",
        f"Statuses: {_counted(result.statuses)}." if result.statuses else "",
        f"Writes by store: {_counted(result.store_writes)}." if result.store_writes else "",
        "" if result.is_complete else "The rehearsal stopped early. Fix these findings and run it again.",
        _UNWRITTEN.format(", ".join(result.unwritten_stores)) if result.unwritten_stores else "",
        f"{result.service}: {counts}; {'ready' if result.is_ready else 'not shown to be ready'}",
    ]
    return [line for sentence in sentences for line in textwrap.wrap(sentence, WIDTH, break_on_hyphens=False)]


def _counted(counts: dict[Any, int]) -> str:
    return ", ".join(f"{count} x {name}" for name, count in counts.items())


def _count(number: int, noun: str) -> str:
    return f"{number or 'no'} {noun}{'' if number == 1 else 's'}"
