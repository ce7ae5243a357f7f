"""Collects the evidence of disputed votes from all servers: the request, each result, and where the results differ.

Every string in the results is masked and safe to display as text; see `hostile_text`. A server keeps the evidence of
its recent disputes in memory.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from hashlib import sha256
from typing import Any, Literal

import msgspec

from exec_wrapper.protocol.wire import DAEMON_LOST
from replica_manager.admin.disputes.differences import Excerpt, excerpts, first_differing_block
from replica_manager.admin.disputes.evidence import BLOCK_BYTES, MaskedEvidence, MaskedResult, masked_request_line
from replica_manager.admin.hostile_text import safe_text
from replica_manager.admin.members import ask_all
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlUnavailable, RequestRefused
from replica_manager.protocol.control_methods import Call, Control

TIMEOUT_S = 30.0
REQUEST_LINE_CHARACTERS_MAX = 200
PLACES_SHOWN = 3
_HTTP_VERSION = re.compile(rb" HTTP/1\.[01]\Z")
_UPDATE_DIGITS = 64
"""Under best-effort determinism, a digest in hexadecimal ends with this many digits for the update."""
_ABSTENTION = sha256(DAEMON_LOST).hexdigest()
"""Begins the vote of a domain that lacks the kept server or a daemon."""

Verdict = Literal["agreed", "outvoted", "undecided"]


@dataclass(frozen=True, slots=True)
class DisputeSummary:
    """A request on which votes differ."""

    sequence: int
    at_us: int
    """The request's agreed time."""
    outcome: str
    """`stable`, `open`, `diverged`, `exceeded` or `skipped`; with best-effort determinism, `void`, `reply_disputed`."""
    request_line: str
    """The method and target, or the first bytes of a request that is not HTTP. Empty if no server has the request."""
    outvoted: tuple[str, ...]
    """The domains that voted against the result."""


@dataclass(frozen=True, slots=True)
class Result:
    """One reply and update, and the domains that voted for them."""

    digest: str
    domains: tuple[str, ...]
    verdict: Verdict
    reply: str | None
    """The beginning of the decoded reply. None, as are the sizes, if no server that responded has this result."""
    reply_bytes: int | None
    update_bytes: int | None
    is_reply_cut: bool


@dataclass(frozen=True, slots=True)
class Difference:
    """The first place at which one part of a result differs from that of the first result."""

    part: str
    """`head` or `body` of an HTTP reply, `reply` for another protocol, or `update`."""
    offset: int
    """In the decoded and masked part."""
    is_masked: bool
    """Whether the difference is inside a credential. The excerpts then show two different markers."""
    expected_domains: tuple[str, ...]
    actual_domains: tuple[str, ...]
    expected: Excerpt
    actual: Excerpt
    places: tuple[str, ...] = ()
    """For an update of a wrapped service: the first few rows and files that differ, each with its store."""


@dataclass(frozen=True, slots=True)
class Dispute:
    """The evidence of one disputed vote."""

    summary: DisputeSummary
    request: str | None
    """The beginning of the decoded request; None if no server that responded has it."""
    request_bytes: int
    is_request_cut: bool
    results: tuple[Result, ...]
    """The agreed result, or else the one with the most votes, comes first."""
    differences: tuple[Difference, ...]
    """For each further result: in the body, the head and the update, as far as they differ."""
    notes: tuple[str, ...]
    """Why a result or a difference is not shown."""
    paths: Mapping[str, str] = field(default_factory=dict)
    """For an NFS call: the present path of each inode, once `nfs_paths.with_paths` has asked for it."""

    @property
    def is_update_only(self) -> bool:
        """Whether the replies are equal and the updates are not."""
        return {difference.part for difference in self.differences} == {"update"}


class _Report(msgspec.Struct, frozen=True):
    """One server's description of a dispute."""

    sequence: int
    timestamp_us: int
    outcome: str
    request_bytes: int
    stable_digest: str | None
    votes: dict[str, str]
    request_line: bytes | None = None
    evidence: MaskedEvidence = MaskedEvidence(None, {})


def list_disputes(config: Config, limit: int = 50, timeout_s: float = TIMEOUT_S) -> list[DisputeSummary]:
    """Return the newest `limit` disputes of which a server has evidence, newest first.

    Raises:
        ControlUnavailable: no server responds.
    """
    reports: dict[int, list[_Report]] = {}
    for answer in _ask_servers(config, timeout_s, Control.disputes()):
        for report in msgspec.convert(answer, list[_Report]):
            reports.setdefault(report.sequence, []).append(report)
    return [_summarize(_merge(reports[sequence])) for sequence in sorted(reports, reverse=True)[:limit]]


def read_dispute(config: Config, sequence: int, timeout_s: float = TIMEOUT_S) -> Dispute | None:
    """Return the evidence for `sequence`; None if its votes were equal or no server that responds has the evidence.

    Raises:
        ControlUnavailable: no server responds.
    """
    return assemble(lambda block: _ask_servers(config, timeout_s, Control.dispute(sequence=sequence, block=block)))


def assemble(ask: Callable[[int], Sequence[Any]]) -> Dispute | None:
    """Build a dispute. `ask` returns the servers' responses to `dispute` for a block index."""

    @cache
    def report_for(block: int) -> _Report | None:
        reports = msgspec.convert(ask(block), list[_Report])
        return _merge(reports) if reports else None

    def values_for(block: int) -> Mapping[str, MaskedResult]:
        found = report_for(block)
        return found.evidence.results if found else {}

    report = report_for(0)
    if report is None:
        return None
    results = _results(report)
    lost = [result for result in results if result.reply is None]
    notes = [f"no server that responded has the result of {_names(result)}" for result in lost]
    if abstainers := sorted(report.votes.keys() - _cast_votes(report).keys()):
        notes.append(f"{', '.join(abstainers)} abstained, for lack of the memory of the kept server or of a daemon")
    held = [result for result in results if result.reply is not None]
    differences: list[Difference] = []
    for other in held[1:]:
        found = list(_differences(held[0], other, values_for))
        differences += found
        if not found:
            notes.append(f"the result of {_names(other)} differs only in its encoding, or beyond the compared part")
    request = report.evidence.request
    text = None if request is None else safe_text(request, multiline=True)
    is_cut = len(request or b"") >= BLOCK_BYTES
    return Dispute(_summarize(report), text, report.request_bytes, is_cut, results, tuple(differences), tuple(notes))


def _ask_servers(config: Config, timeout_s: float, call: Call[object]) -> list[Any]:
    """Return the results of the servers that have one. A refusal means that it has no evidence."""
    results, errors = ask_all(config, call, timeout_s=timeout_s)
    if results:
        return list(results.values())
    if all(isinstance(error, ControlUnavailable) for error in errors.values()):
        raise next(iter(errors.values()))
    for error in errors.values():
        if isinstance(error, RequestRefused) and error.code not in ("not_found", "unknown_sequence"):
            raise error
    return []


def _merge(reports: Sequence[_Report]) -> _Report:
    """Combine the servers' reports on one dispute. The outcome comes from one that knows the result, if any does."""
    request = next((report.evidence.request for report in reports if report.evidence.request is not None), None)
    # A server without the request does not know the credentials in it, so the texts of the others take precedence.
    ordered = sorted(reports, key=lambda report: report.evidence.request is not None)
    results = {digest: result for report in ordered for digest, result in report.evidence.results.items()}
    return msgspec.structs.replace(
        max(reports, key=lambda report: report.stable_digest is not None),
        votes={domain: digest for report in reports for domain, digest in report.votes.items()},
        request_line=next((report.request_line for report in reports if report.request_line), None),
        evidence=MaskedEvidence(request, results),
    )


def _summarize(report: _Report) -> DisputeSummary:
    line = report.request_line or masked_request_line(report.evidence.request or b"")
    text = safe_text(_HTTP_VERSION.sub(b"", line))
    if len(text) > REQUEST_LINE_CHARACTERS_MAX:
        text = text[:REQUEST_LINE_CHARACTERS_MAX] + "..."
    votes = _cast_votes(report)
    outvoted = sorted(domain for domain, digest in votes.items() if _verdict(report, digest) == "outvoted")
    return DisputeSummary(report.sequence, report.timestamp_us, report.outcome, text, tuple(outvoted))


def _cast_votes(report: _Report) -> dict[str, str]:
    """Return the votes without the abstentions, which are no dissent (J2, Z8)."""
    abstentions = {vote for vote in report.votes.values() if vote.startswith(_ABSTENTION)} - {report.stable_digest}
    return {domain: digest for domain, digest in report.votes.items() if digest not in abstentions}


def _verdict(report: _Report, digest: str) -> Verdict:
    if report.outcome == "stable":
        return "agreed" if digest == report.stable_digest else "outvoted"
    # Without an agreed reply, there is still an agreed update. A vote for another update has lost.
    if report.outcome == "reply_disputed" and not (report.stable_digest or "").endswith(digest[-_UPDATE_DIGITS:]):
        return "outvoted"
    return "undecided"


def _results(report: _Report) -> tuple[Result, ...]:
    results = []
    for digest in set(_cast_votes(report).values()):
        domains = tuple(sorted(domain for domain, vote in report.votes.items() if vote == digest))
        verdict, value = _verdict(report, digest), report.evidence.results.get(digest)
        if value is None:
            results.append(Result(digest, domains, verdict, None, None, None, False))
            continue
        head, body = value.parts["head"], value.parts["body"]
        reply = safe_text(head.window + body.window, multiline=True)
        is_cut = len(head.window) < head.size or len(body.window) < body.size
        results.append(Result(digest, domains, verdict, reply, value.reply_bytes, value.update_bytes, is_cut))
    return tuple(sorted(results, key=lambda result: (result.verdict != "agreed", -len(result.domains), result.domains)))


def _differences(
    expected: Result, actual: Result, values_for: Callable[[int], Mapping[str, MaskedResult]]
) -> Iterator[Difference]:
    first = [values_for(0)[result.digest] for result in (expected, actual)]
    is_http = any(value.parts["head"].size for value in first)
    for part in ("body", "head", "update"):
        block = first_differing_block(first[0].parts[part], first[1].parts[part])
        values = {} if block is None else values_for(block)
        if expected.digest in values and actual.digest in values:
            offset, is_masked, *sides = excerpts(values[expected.digest].parts[part], values[actual.digest].parts[part])
            name = "reply" if part == "body" and not is_http else part
            places = _differing_places(first[0].places, first[1].places) if part == "update" else ()
            yield Difference(name, offset, is_masked, expected.domains, actual.domains, sides[0], sides[1], places)


def _differing_places(expected: Mapping[str, str], actual: Mapping[str, str]) -> tuple[str, ...]:
    labels = [label for label in {**expected, **actual} if expected.get(label) != actual.get(label)]
    return tuple(safe_text(label.encode()) for label in labels[:PLACES_SHOWN])


def _names(result: Result) -> str:
    return ", ".join(result.domains)
