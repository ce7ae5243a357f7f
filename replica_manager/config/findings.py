"""Errors and warnings about a configuration file, each with its location and a suggested fix."""

import difflib
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from replica_manager.config.positions import KeyPath, line_of

Severity = Literal["error", "warning"]
ERRORS_MAX = 100
"""A report lists no more errors than this."""
_URL_PASSWORD = re.compile(r"://[^/:\[]*:(?![0-9]+/)")
"""What precedes a password. A user may contain `@`. The colon of a port or an IPv6 address does not count."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One error or warning."""

    severity: Severity
    line: int
    """Line number, from 1. 0 means the whole file."""
    path: str
    """The affected key, such as `server[1].publish`. Empty for a syntax error."""
    message: str
    """One sentence with the offending value and the limit."""
    suggestion: str = ""
    """How to fix it. Empty if that is obvious."""

    def render(self, file_name: str) -> str:
        """Return the finding as one `file:line: severity: message` line, which editors can jump to.

        Any part may quote the file, so control characters are escaped.
        """
        place = f"{file_name}:{self.line}" if self.line else file_name
        subject = f"{self.path}: " if self.path else ""
        suggestion = f" ({self.suggestion})" if self.suggestion else ""
        return escaped(f"{place}: {self.severity}: {subject}{self.message}{suggestion}")


class ConfigError(Exception):
    """Raised when a configuration file cannot be used. The operator must fix the file.

    `findings` holds all errors and warnings. The message shows the first error and the number of further ones.
    """

    def __init__(self, file_name: str, findings: Iterable[Finding]) -> None:
        self.file_name = file_name
        self.findings = tuple(findings)
        errors = [finding for finding in self.findings if finding.severity == "error"]
        more = f" (and {len(errors) - 1} more)" if len(errors) > 1 else ""
        super().__init__(errors[0].render(file_name) + more)


@dataclass(slots=True)
class Report:
    """Collects findings, and suppresses those that only follow from an earlier error."""

    positions: Mapping[KeyPath, int] = field(default_factory=dict)
    findings: list[Finding] = field(default_factory=list)
    document: type | None = None
    """The schema class of the file. Set by `decode.decode_as`."""
    _tainted: set[KeyPath] = field(default_factory=set)
    """Keys whose decoded value is a placeholder or default instead of what the operator intended."""
    _error_count: int = 0

    @property
    def is_full(self) -> bool:
        """Whether further findings are dropped."""
        return self._error_count >= ERRORS_MAX

    def error(self, path: KeyPath, message: str, suggestion: str = "", *, uses: Sequence[KeyPath] = ()) -> None:
        """Record an error at `path`, unless `path` or one of the keys in `uses` is already known to be wrong."""
        self._add("error", path, message, suggestion, uses)

    def warning(self, path: KeyPath, message: str, suggestion: str = "", *, uses: Sequence[KeyPath] = ()) -> None:
        """Like `error`, for a setting that is accepted but is risky or has no effect."""
        self._add("warning", path, message, suggestion, uses)

    def taint(self, path: KeyPath) -> None:
        """Mark `path` as wrong, so that rules that depend on its placeholder value report nothing."""
        self._tainted.add(path)

    def is_given(self, path: KeyPath) -> bool:
        """Return whether the file sets `path` explicitly."""
        return path in self.positions

    def in_file_order(self) -> list[Finding]:
        """Return the findings by line, errors before warnings on the same line."""
        return sorted(self.findings, key=lambda finding: (finding.line, finding.severity, finding.path))

    def _add(self, severity: Severity, path: KeyPath, message: str, suggestion: str, uses: Sequence[KeyPath]) -> None:
        if self.is_full or any(self._is_tainted(used) for used in (path, *uses)):
            return
        self._error_count += severity == "error"
        line = line_of(self.positions, self._anchor(path, uses))
        self.findings.append(Finding(severity, line, render_path(path), message, suggestion))

    def _anchor(self, path: KeyPath, uses: Sequence[KeyPath]) -> KeyPath:
        """Return the key whose line to report. If a default conflicts with a given key, that is the given key."""
        is_of_member = len(path) > 1 and isinstance(path[1], int)
        if is_of_member:
            return path
        return next((place for place in (path, *uses) if place in self.positions), path)

    def _is_tainted(self, path: KeyPath) -> bool:
        return any(path[:length] in self._tainted for length in range(1, len(path) + 1))


def escaped(text: str) -> str:
    """Return `text` with an escape for each character that is not printable."""
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)


def has_url_password(text: str) -> bool:
    """Return whether `text` has a URL with a password. A finding must not quote such a text."""
    return bool(_URL_PASSWORD.search(text.rpartition("@")[0]))


def render_path(path: KeyPath) -> str:
    """Return `path` in the form `server[1].publish`."""
    text = ""
    for key in path:
        text += f"[{key}]" if isinstance(key, int) else f".{key}" if text else key
    return text


def closest(wrong: str, known: Iterable[str], cutoff: float = 0.6) -> str:
    """Return the known word that `wrong` is probably a misspelling of, or an empty string."""
    words = list(known)
    for spelling in (wrong.lower().replace("-", "_"), wrong):
        if close := difflib.get_close_matches(spelling, words, n=1, cutoff=cutoff):
            return close[0]
    return ""


def did_you_mean(wrong: str, known: Iterable[str]) -> str:
    """Return a suggestion for a mistyped word, or an empty string if nothing is near."""
    meant = closest(wrong, known)
    return f"did you mean `{meant}`?" if meant else ""
