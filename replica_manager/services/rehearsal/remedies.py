"""Proposes the settings that might cure a finding. It reads the image's files, and runs nothing."""

import os
import re
from collections.abc import Iterator
from enum import IntEnum, auto
from pathlib import Path, PurePosixPath
from typing import Final

from exec_wrapper.protocol.image_interface import PHP_SESSIONS
from exec_wrapper.stores.files.names import cache_directory, is_log, is_temporary
from images.services.compiler import file_endings, state_directories
from images.services.schema import ServiceDescription
from replica_manager.services.rehearsal import places
from replica_manager.services.rehearsal.cures import Remedy
from replica_manager.services.rehearsal.findings import Cause, Finding, Result
from replica_manager.services.rehearsal.session import TOKEN
from replica_manager.services.rehearsal.settings import Setting
from replica_manager.system.path_checks import raise_unless_absent


class _Rank(IntEnum):
    """The order of the trials. Missing state is first, because it loses data and can look like any other cause."""

    SESSIONS = auto()
    STATE = auto()
    REPLIES = auto()
    EXCLUDED_LOG = auto()
    WARM_UP = auto()
    ONE_WORKER = auto()
    BARRIER = auto()
    CACHES = auto()
    ADDRESSES = auto()
    KEPT = auto()


_DIAGNOSTIC_HEADER: Final = re.compile(
    r"(?i)server-timing|traceparent|traceresponse|(?:x-)?rate-?limit[\w-]*|[\w-]*(?:request|correlation|trace)-?id"
    r"|x-(?:[\w-]+-)?(?:runtime|timing|duration|elapsed|uptime|served-by|pid|(?:memory|query)-(?:usage|count)"
    r"|(?:response|process|processing|execution|generation|render|request)-time)(?:-ms)?|x-debug-[\w-]+|x-cache"
)
"""Headers that only describe how a reply was made. No other one is dropped, because clients may act on it."""
_SYSTEM: Final = re.compile(
    r"/(?:etc|home|media|mnt|opt|root|srv|usr(?:/local)?(?:/(?:bin|etc|lib|share|src))?"
    r"|var(?:/(?:cache|lib|local|opt|spool|www))?)?"
)
_DATA_NAME: Final = re.compile(r"[._]?(?:data|db|uploads?|storage|media|files|attachments|sessions?|caches?|te?mp)")
_CODE: Final = (".py", ".rb", ".js", ".mjs", ".cjs", ".pl", ".pm", ".cgi", ".sh", ".so", ".jar", ".war", ".class")
_PAGES: Final = (".php", ".html", ".css", ".sql", ".conf", ".ini", ".toml", ".yml", ".yaml", ".env")
"""These belong to the application too, except in a directory that is named for data."""
_WORKER_OPTION: Final = re.compile(
    r"(?<![^\s\0])((?:--workers|--processes|--max-workers)[= \0]|-w[ \0]?)\d+(?![^\s\0])"
)
_WORKER_VARIABLE: Final = re.compile(r"WEB_CONCURRENCY|(?:\w+_)?(?:WORKERS|PROCESSES|WORKER_COUNT)")
_HISTORY: Final = (Cause.MEMORY, Cause.FIRST_REQUEST, Cause.ORDER)
"""The causes that point to an effect of earlier requests. Those in `_CHANCE` point to randomness."""
_CHANCE: Final = (Cause.RANDOM, Cause.ORDER, Cause.PROCESS, Cause.UNLISTED_FILE)
_LASTING: Final = (Cause.NOT_REPLACEABLE, Cause.BACKGROUND, Cause.UNFINISHED, Cause.START_TIME, Cause.DURATION)
"""The causes that point to work which outlives its request, or to a clock which does."""
_KEPT_COST: Final = "Every domain executes each request: four executions instead of two, with f = 1."
_STATE_COST: Final = "These files become data. An existing cell needs `spare service dump` and `import`."


def propose(finding: Finding, result: Result, service: ServiceDescription, root: Path) -> list[Remedy]:
    """Return the remedies for a finding in `result`. `root` has the image's files, as the application sees them."""
    remedies = list(_more_state(finding, result, service, root))
    if finding.instances:
        remedies += [*_replies(finding), *_exclusions(finding, service), *_serial_work(finding, result, service)]
        remedies += [*_warm_up(finding, result, service), *_fixed_addresses(finding)]
    remedies += _keeping(finding, service)
    return [remedy for remedy in remedies if not all(_has(service, setting) for setting in remedy.settings)]


def _has(service: ServiceDescription, setting: Setting) -> bool:
    """Return whether the description has this setting already."""
    value: object = service
    for part in setting.key:
        if isinstance(value, list):
            value = value[int(part)]
        else:
            value = value.get(part) if isinstance(value, dict) else getattr(value, str(part))
    if isinstance(value, list) and isinstance(setting.value, tuple):
        return set(setting.value) <= set(value) if setting.extends else list(setting.value) == value
    return value == setting.value


# ── files ──


def _more_state(finding: Finding, result: Result, service: ServiceDescription, root: Path) -> Iterator[Remedy]:
    """Propose further paths for `state`: all data, and a cache or temporary file if a diverging request has read it."""
    data = [path for warning in result.warnings for path in warning.unlisted_data]
    read = [path for path in finding.files if finding.instances and not _store_with(path, service)]
    is_lasting = not all(map(is_temporary, finding.unlisted_data))
    wanted = [(data if is_lasting else [], _Rank.STATE), (finding.unlisted_data, _Rank.REPLIES)]
    wanted.append(([path for path in read if cache_directory(path)], _Rank.CACHES))
    proposed: list[tuple[str, ...]] = [()]
    for files, rank in wanted:
        lasting = [PurePosixPath(file) for file in files if not is_temporary(file)]
        found = {_state_path(file, service, root) for file in lasting} - {""}
        paths = tuple(sorted(path for path in found if not any(path.startswith(f"{other}/") for other in found)))
        if paths not in proposed:
            proposed.append(paths)
            yield Remedy((Setting(("state",), paths, extends=True),), rank, _STATE_COST, Cause.UNLISTED_FILE)
    needed = read + finding.unlisted_data
    if service.container and any(path.startswith("/tmp/sess_") for path in needed):  # noqa: S108
        sessions = Setting(("state",), (PHP_SESSIONS,), extends=True)  # The setup then makes PHP use it.
        yield Remedy((sessions,), _Rank.SESSIONS, _STATE_COST, Cause.UNLISTED_FILE)
    if any(path.startswith("/tmp/") for path in needed) and "TMPDIR" not in service.environment:  # noqa: S108
        path = f"/var/lib/{service.name}-tmp"
        settings = Setting(("state",), (path,), extends=True), Setting(("environment", "TMPDIR"), path)
        yield Remedy(settings, _Rank.REPLIES, _STATE_COST, Cause.UNLISTED_FILE)


def _state_path(file: PurePosixPath, service: ServiceDescription, root: Path) -> str:
    """Return the outermost directory around a file that has only data, or else the file itself if its name is fixed.

    Code must not become state: a new image could not replace it, and a recovery would keep a back door in it.
    """
    chosen = ""
    for directory in file.parents:
        has_store = any(PurePosixPath(store).is_relative_to(directory) for store in _stores(service))
        if has_store or _SYSTEM.fullmatch(str(directory)) or _has_code(root, directory):
            break
        chosen = str(directory)
        if _DATA_NAME.fullmatch(directory.name) and os.path.isdir(f"{root}{directory}"):
            break
    is_fixed = places.generalize(str(file)) == str(file) and not file.name.endswith(_CODE)
    path = re.sub(r"-(?:wal|shm|journal)\Z", "", str(file))
    # The build would create a directory there before a step could create the file.
    is_listed = any(entry.path == path for entry in service.file)
    stays_file = service.container or path.endswith(file_endings(service)) or is_listed
    return chosen or (path if is_fixed and stays_file else "")


def _has_code(root: Path, directory: PurePosixPath) -> bool:
    top = f"{root}{directory}"
    if os.path.realpath(top) != top:  # A link in the image may lead anywhere on this host.
        return True
    endings = _CODE if any(map(_DATA_NAME.fullmatch, directory.parts)) else _CODE + _PAGES
    return any(name.endswith(endings) for _, _, names in os.walk(top, onerror=raise_unless_absent) for name in names)


def _stores(service: ServiceDescription) -> list[str]:
    return list(map(places.inner, state_directories(service)))


def _store_with(path: str, service: ServiceDescription) -> str:
    return next(filter(PurePosixPath(path).is_relative_to, _stores(service)), "")


def _exclusions(finding: Finding, service: ServiceDescription) -> Iterator[Remedy]:
    """Propose `state_exclude`, but only for a log or a cache.

    Excluding a file always ends its divergence, so a trial cannot tell whether the file was data.
    """
    subject, store = finding.subject, _store_with(finding.subject, service)
    is_binary = any(b"\0" in (excerpt.expected or b"") + (excerpt.actual or b"") for excerpt in finding.excerpts)
    # Of a stray change, nothing is known but the name.
    is_vague = finding.cause in (Cause.BACKGROUND, Cause.NOT_REPLACEABLE) and subject.endswith("/log")
    if store and store != subject and is_log(subject) and not (is_binary or is_vague):
        cost = "Each replica has its own log, which is lost when the replica is replaced."
        yield Remedy((Setting(("state_exclude",), (subject,), extends=True),), _Rank.EXCLUDED_LOG, cost)
    elif store and cache_directory(subject):
        cost = "Each replica has its own cache, which the writes of other replicas do not clear."
        pattern = f"{subject}/*" if subject == store else subject
        yield Remedy((Setting(("state_exclude",), (pattern,), extends=True),), _Rank.CACHES, cost)


# ── replies and processes ──


def _replies(finding: Finding) -> Iterator[Remedy]:
    if finding.cause is Cause.FRAMING:
        yield Remedy((Setting(("replies", "framing"), ("git",), extends=True),), _Rank.REPLIES, "")
    headers = [subject.removeprefix(places.HEADER) for subject in finding.subjects if subject.startswith(places.HEADER)]
    # A rate limiter that keeps its window in memory keeps its count there too, even if the counts happened to be equal.
    headers += [re.sub(r"(?i)(?<=limit-)reset\Z", "Remaining", name) for name in headers]
    dropped = tuple({name.lower(): name for name in headers if _DIAGNOSTIC_HEADER.fullmatch(name)}.values())
    if finding.subject.removeprefix(places.HEADER).lower() in map(str.lower, dropped):
        cost = f"Clients no longer get {', '.join(dropped)}."
        yield Remedy((Setting(("replies", "drop_headers"), dropped, extends=True),), _Rank.REPLIES, cost)


def _warm_up(finding: Finding, result: Result, service: ServiceDescription) -> Iterator[Remedy]:
    if finding.cause not in (Cause.FIRST_REQUEST, Cause.MEMORY) or service.is_kept:
        return
    pages = _pages(result)
    own = [page for page in pages if finding.request == f"GET {page}"]
    settings = tuple(Setting(("warm_up",), (page,), extends=True) for page in (own or pages)[:1])
    yield Remedy(settings, _Rank.WARM_UP, "A replica takes one request longer to start.", Cause.FIRST_REQUEST)


def _pages(result: Result, *, may_write: bool = True) -> list[str]:
    """Return the pages that can be named in a description. A query or a long name may be a secret."""
    successes = (outcome for outcome in result.outcomes if outcome.status < 400)
    requests = (outcome.request for outcome in successes if may_write or not outcome.has_written)
    found = (re.fullmatch(r"GET (/[\w/.-]*)", request) for request in requests if not TOKEN.search(request.encode()))
    return list(dict.fromkeys(match[1] for match in found if match))


def _serial_work(finding: Finding, result: Result, service: ServiceDescription) -> Iterator[Remedy]:
    """Propose a single worker, and a `barrier` page, which is requested after each request."""
    if finding.cause not in (*_HISTORY, *_CHANCE, Cause.BACKGROUND, Cause.UNCAPTURED):
        return
    if settings := tuple(_one_worker(service)):
        yield Remedy(settings, _Rank.ONE_WORKER, "", Cause.WORKERS)
    section, server = ("container", service.container) if service.container else ("http", service.http)
    is_about_state = not finding.subject.startswith(("reply", places.HEADER))
    lacks_barrier = server and server.barrier is None and not service.is_kept
    if lacks_barrier and is_about_state and (pages := _pages(result, may_write=False)):
        # Prefer a page that looks like a health check.
        page = min(pages, key=lambda page: not re.search(r"health|ping|alive|ready|/up\Z", page))
        cost = f"Each request is followed by one for {page}."
        yield Remedy((Setting((section, "barrier"), page),), _Rank.BARRIER, cost, Cause.BACKGROUND)


def _one_worker(service: ServiceDescription) -> Iterator[Setting]:
    lines: dict[tuple[str | int, ...], list[str]] = {
        ("process", index, "command"): process.command for index, process in enumerate(service.process)
    }
    for name in ("entrypoint", "command") if service.container else ():
        lines["container", name] = getattr(service.container, name) or []
    single = {key: _WORKER_OPTION.sub(r"\g<1>1", "\0".join(line)).split("\0") for key, line in lines.items() if line}
    changed = [key for key in single if single[key] != lines[key]]
    if ("container", "entrypoint") in changed:  # An entry point in the description overrides the image's command too.
        changed.append(("container", "command"))
    yield from (Setting(key, tuple(line)) for key, line in single.items() if key in changed)
    for name, value in service.environment.items():
        if _WORKER_VARIABLE.fullmatch(name) and re.fullmatch(r"[2-9]|[1-9][0-9]+|auto", value):
            yield Setting(("environment", name), "1")


def _keeping(finding: Finding, service: ServiceDescription) -> Iterator[Remedy]:
    """Propose a kept server. Its memory and its clock are the same on all replicas, and all its writes are kept."""
    if finding.cause in (*_HISTORY, *_LASTING, Cause.RANDOM, Cause.STREAM) and not service.is_kept:
        removed = [Setting(("reads",), None)] if service.reads else []
        yield Remedy((Setting(("server",), "kept"), *removed), _Rank.KEPT, _KEPT_COST)


def _fixed_addresses(finding: Finding) -> Iterator[Remedy]:
    if finding.cause in (*_CHANCE, Cause.MEMORY):
        # A set of few objects often has the same order after several restarts, and then looks like state in memory.
        cost = "This weakens diversity: an exploit that needs addresses works on all replicas at once."
        yield Remedy((Setting(("fixed_addresses",), True),), _Rank.ADDRESSES, cost, Cause.ADDRESSES)
