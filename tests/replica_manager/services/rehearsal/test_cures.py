"""Which settings are proposed, tried and recommended, for services that are functions of their settings."""

from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import pytest

from exec_wrapper.protocol.description import CONTAINER_ROOT, StoreSpec
from exec_wrapper.protocol.image_interface import PHP_SESSIONS
from images.services.schema import ServiceDescription
from replica_manager.services.errors import InstanceFailed
from replica_manager.services.rehearsal import places
from replica_manager.services.rehearsal.cures import Run, Search
from replica_manager.services.rehearsal.findings import Cause, Excerpt, Finding, Result
from replica_manager.services.rehearsal.remedies import propose
from replica_manager.services.rehearsal.report import render_text, to_document
from replica_manager.services.rehearsal.session import Session, outcome_of
from replica_manager.services.rehearsal.settings import with_settings
from replica_manager.services.rehearsal.trials import carry_over

SITE = 'name = "site"\nserver = "replaceable"\nstate = ["/data"]\n[node]\nscript = "a.js"\ndirectory = "/app"\n'
NO_FILES = Path("/nonexistent")
Exchange = tuple[str, int, str, bool]
"""A request, the status and the body of its reply, and whether it has written."""
PAGE: Exchange = ("GET /", 200, "hello", False)


def described(text: str = SITE) -> ServiceDescription:
    return msgspec.toml.decode(text, type=ServiceDescription)


def divergence(cause: Cause, subject: str = places.BODY, step: int = 1) -> Finding:
    return Finding(cause, step, "GET /", instances=["woken"], subjects=[subject], sightings={("woken", step)})


def unlisted(path: str) -> Finding:
    return Finding(Cause.UNLISTED_FILE, 1, "POST /", path, subjects=[path], files=[path], sightings={("warm", 1)})


def result_of(*findings: Finding | bool, exchanges: Sequence[Exchange] = (PAGE, PAGE)) -> Result:
    result = Result("site")
    for step, (request, status, body, has_written) in enumerate(exchanges, 1):
        result.outcomes.append(outcome_of(step, request, f"HTTP/1.1 {status} \r\n\r\n{body}".encode(), has_written))
        result.record_status(status, request)
        result.compared |= {("warm", step), ("woken", step)}
    for finding in findings:
        if isinstance(finding, Finding):
            (result.divergences if finding.instances else result.warnings).append(finding)
    return result


def searched(service: Callable[[ServiceDescription], Result]) -> Search:
    def remedies(finding: Finding, run: Run) -> list:
        return propose(finding, run.result, described(with_settings(SITE, run.settings)), NO_FILES)

    first = service(described())
    search = Search(first, remedies, lambda added, *_: service(described(with_settings(SITE, added))), lambda _: None)
    search.run()
    return search


def recommended(search: Search) -> list[str]:
    return list(map(str, search.best.settings))


def proposed(finding: Finding, text: str = SITE, root: Path = NO_FILES) -> list[str]:
    return list(map(str, propose(finding, result_of(finding), described(text), root)))


def test_the_mildest_setting_that_helps_is_recommended() -> None:
    search = searched(lambda one: result_of(not one.is_kept and divergence(Cause.MEMORY)))
    assert search.trials == [
        ('"/" in warm_up', "did not help"),
        ("fixed_addresses = true", "did not help"),
        ('server = "kept"', "helped"),
    ]
    assert render_text(search.first, search).endswith("\nsite: 1 divergence, no warnings; not shown to be ready")
    assert render_text(search.first, search, "a.toml").endswith("\nsite: no divergences, no warnings; ready")
    document = to_document(search.first, search, "a.toml")
    assert (document["divergences"], document["fixed"][0]["cure"]) == ([], 'server = "kept"')


def test_php_sessions_in_a_container_get_their_own_volume() -> None:
    text = 'name = "site"\n[container]\nimage = "site:1"\nport = 80\ncommand = ["run"]\n'
    assert proposed(unlisted("/tmp/sess_1a2b3c4d5e"), text)[0] == f'"{PHP_SESSIONS}" in state'
    assert PHP_SESSIONS not in str(proposed(unlisted("/tmp/sessions/1"), text))


@pytest.mark.parametrize("root", ["", CONTAINER_ROOT])
def test_a_service_in_php_need_not_use_sessions(root: str) -> None:
    stores = [StoreSpec("files", path, {"path": root + path}) for path in ("/data", PHP_SESSIONS)]
    assert places.counted_stores(stores) == ["/data"]


def test_a_cure_corrects_the_cause() -> None:
    search = searched(lambda one: result_of(not one.fixed_addresses and divergence(Cause.MEMORY)))
    assert (recommended(search), search.best.cured[0].cause) == (["fixed_addresses = true"], Cause.ADDRESSES)


def test_a_warm_up_is_not_recommended_for_a_finding_that_comes_and_goes() -> None:
    once = iter([divergence(Cause.MEMORY)])
    search = searched(lambda _: result_of(next(once, False)))
    assert search.trials[0].verdict.startswith("proves nothing")
    assert recommended(search) == ["fixed_addresses = true"]


def test_a_combination_is_reduced_to_what_is_needed() -> None:
    def service(one: ServiceDescription) -> Result:
        return result_of(not (one.fixed_addresses and one.is_kept) and divergence(Cause.ORDER))

    assert recommended(searched(service)) == ["fixed_addresses = true", 'server = "kept"']


def test_findings_with_one_cause_share_their_trials_and_nothing_useless_is_recommended() -> None:
    search = searched(lambda _: result_of(divergence(Cause.RANDOM), divergence(Cause.RANDOM, "/data/db", 2)))
    assert (recommended(search), len(search.trials)) == ([], 3)


@pytest.mark.parametrize(("file", "count"), [("app.log", 2), ("index", 0)])
def test_a_setting_that_causes_a_finding_needs_another_that_cures_it(file: str, count: int) -> None:
    def service(one: ServiceDescription) -> Result:
        if "/var/lib/app" not in one.state:
            return result_of(unlisted("/var/lib/app/notes"))
        return result_of(not one.state_exclude and divergence(Cause.RANDOM, f"/var/lib/app/{file}", 2))

    wanted = ['"/var/lib/app" in state', '"/var/lib/app/app.log" in state_exclude']
    assert recommended(searched(service)) == wanted[:count]


def test_an_unrelated_setting_gets_neither_credit_nor_blame_for_chance() -> None:
    def service(one: ServiceDescription) -> Result:
        if "/notes" in one.state:
            return result_of(divergence(Cause.STATIC_BINARY, step=2))
        return result_of(unlisted("/notes/a"), divergence(Cause.UNCAPTURED, "/data/jobs"))

    search = searched(service)
    assert recommended(search) == ['"/notes" in state']
    assert {one.cause for one in search.best.result.problems} == {Cause.STATIC_BINARY, Cause.UNCAPTURED}


def test_a_trial_that_fails_or_stops_before_the_finding_proves_nothing() -> None:
    def service(one: ServiceDescription) -> Result:
        if one.fixed_addresses:
            raise InstanceFailed("The service has exited.")
        result = result_of(one == described() and divergence(Cause.RANDOM))
        result.compared.clear()
        return result

    verdicts = [trial.verdict for trial in searched(service).trials]
    assert verdicts == ["cannot be used: The service has exited.", "did not help"]


@pytest.mark.parametrize(
    ("before", "after", "verdict"),
    [
        (("GET /", 200, "id-7", False), ("GET /", 200, "id-1", False), "helped"),
        (PAGE, ("GET /", 302, "hello", False), "gets status 302 instead of 200"),
        (("GET /", 404, "", False), ("GET /", 502, "", False), "more requests fail"),
        (("POST /", 200, "", True), ("POST /", 200, "", False), "no longer stores anything"),
    ],
)
def test_a_cure_must_not_change_what_clients_get(before: Exchange, after: Exchange, verdict: str) -> None:
    def service(one: ServiceDescription) -> Result:
        if one.fixed_addresses:
            return result_of(exchanges=[PAGE, after])
        return result_of(divergence(Cause.PROCESS, step=2), exchanges=[PAGE, before])

    search = searched(service)
    assert dict(search.trials)["fixed_addresses = true"].endswith(verdict)
    assert bool(recommended(search)) == (verdict == "helped")


@pytest.mark.parametrize("cause", [Cause.MEMORY, Cause.FIRST_REQUEST, Cause.BACKGROUND, Cause.UNFINISHED])
def test_memory_and_late_work_are_cured_by_keeping_the_server(cause: Cause) -> None:
    finding = divergence(cause)
    assert proposed(finding)[-1] == 'server = "kept"'
    assert proposed(finding, f'reads = ["/"]\n{SITE}')[-1] == 'server = "kept" and no `reads`'
    assert set(proposed(finding, SITE.replace("replaceable", "kept"))) <= {"fixed_addresses = true"}


def test_one_trial_of_a_kept_server_cures_memory_and_late_work() -> None:
    findings = divergence(Cause.MEMORY), divergence(Cause.BACKGROUND, "/data/notes", 2)
    search = searched(lambda one: result_of(*() if one.is_kept else findings))
    assert (recommended(search), search.best.result.problems) == (['server = "kept"'], [])


@pytest.mark.parametrize("logs_reads", [False, True])
def test_a_log_that_only_changes_write_to_is_data(logs_reads: bool) -> None:
    def service(one: ServiceDescription) -> Result:
        is_state = not one.state_exclude
        exchanges = [("POST /", 200, "", is_state), ("GET /", 200, "", is_state and logs_reads)]
        return result_of(is_state and divergence(Cause.CLOCK, "/data/app.log"), exchanges=exchanges)

    assert bool(recommended(searched(service))) == logs_reads


def test_the_count_of_a_rate_limit_is_dropped_with_its_window() -> None:
    remedy = proposed(divergence(Cause.START_TIME, "header X-RateLimit-Reset"))[0]
    assert '"X-RateLimit-Reset"' in remedy
    assert '"X-RateLimit-Remaining"' in remedy


def test_only_logs_caches_and_diagnostic_headers_are_left_out() -> None:
    def is_left_out(subject: str, content: bytes = b"text") -> bool:
        finding = divergence(Cause.RANDOM, places.generalize(subject))
        finding.excerpts = [Excerpt(subject, 0, 0, content, None)]
        return any(one.endswith(("state_exclude", "[replies]")) for one in proposed(finding))

    files = ["log", "log/trac.log", "app-2027-01-01.log", "error_log", "app.log.1", "cache"]
    assert all(is_left_out(f"/data/{name}") for name in files)
    files = ["db.sqlite3", "blog", "catalog.txt", "audit.log", "db/000003.log", "cache/sessions/a", "logs/HEAD"]
    assert not any(is_left_out(f"/data/{name}") for name in files)
    assert not is_left_out("/data/app.log", b"\0\1")
    assert all(is_left_out(f"header {name}") for name in ("X-Process-Time", "x-request-id", "X-RateLimit-Reset"))
    headers = ("Set-Cookie", "Location", "ETag", "X-CSRF-Token", "Content-Security-Policy", "X-Total-Count")
    assert not any(is_left_out(f"header {name}") for name in headers)


@pytest.mark.parametrize(
    ("written", "path"),
    [
        ("/app/public/uploads/2027/01/a.png", "/app/public/uploads"),
        ("/app/instance/users/ann/notes", "/app/instance"),
        ("/var/lib/shop/orders/1", "/var/lib/shop"),
        ("/app/db.sqlite3-wal", "/app/db.sqlite3"),
        ("/app/note-17.txt", None),
        ("/app/main.py", None),
        ("/app/debug.log", None),
        ("/app/__pycache__/main.pyc", None),
    ],
)
def test_missing_state_covers_the_data_and_no_code(tmp_path: Path, written: str, path: str | None) -> None:
    (tmp_path / "app/public/uploads").mkdir(parents=True)
    for name in ("main.py", "public/site.css", "public/uploads/index.html"):
        (tmp_path / "app" / name).touch()
    assert proposed(unlisted(written), root=tmp_path) == ([f'"{path}" in state'] if path else [])


def test_a_server_is_tried_with_one_worker_and_with_a_barrier() -> None:
    text = 'name = "a"\nserver = "replaceable"\nenvironment.WEB_CONCURRENCY = "4"\nhttp.socket = "/a"\n'
    text += '[[process]]\nname = "a"\nready = "/a"\n'
    text += 'command = ["sh", "-c", "serve --workers=4 --port 80", "-w", "8"]'
    worker, barrier, _ = proposed(divergence(Cause.BACKGROUND, "/data/log"), text)
    assert worker.startswith('command = ["sh", "-c", "serve --workers=1 --port 80", "-w", "1"] under [[process]]')
    assert worker.endswith('WEB_CONCURRENCY = "1" under [environment]')
    assert barrier == 'barrier = "/" under [http]'


def test_readiness_needs_traffic_that_succeeds() -> None:
    assert result_of(exchanges=[PAGE, ("GET /icon", 404, "", False)]).is_ready
    assert result_of(unlisted("/app/debug.log")).is_ready
    assert not result_of(unlisted("/app/notes.json")).is_ready
    assert [result_of(unlisted(f"/tmp/{name}")).is_ready for name in ("upload", "sess_1")] == [True, False]
    assert not result_of(exchanges=[]).is_ready
    assert not result_of(exchanges=[("GET /", 301, "", False)]).is_ready
    for request, status in (("GET /", 500), ("GET /", 504), ("POST /login", 403)):
        assert not result_of(exchanges=[PAGE, (request, status, "", False)]).is_ready


def test_readiness_needs_a_write_to_each_store_that_is_not_excused() -> None:
    result = result_of()
    result.store_writes = {"data": 1, "app-plugins": 0, "certificates": 0}
    result.excuse(["/app/plugins/"])
    (doubt,) = result.doubts
    assert doubt.startswith("No request wrote to certificates.")
    assert "--rarely-written" in doubt
    result.excuse(["certificates"])
    assert result.is_ready


def test_a_repeated_session_uses_the_new_cookies_and_tokens(tmp_path: Path) -> None:
    def send(payload: bytes, *context: object) -> bytes:
        sent.append((payload, *context))
        return form % (b"n/ew==", b"b2" * 8)

    form = b"HTTP/1.1 200 OK\r\nSet-Cookie: id=%s; Path=/\r\n\r\n<input value='%s'>"
    post, session = b"POST / HTTP/1.1\r\nCookie: a=1; id=%s\r\n\r\ntoken=%s", Session(tmp_path)
    sent: list[tuple] = []
    session.append(b"GET", 1, b"first", form % (b"old", b"a1" * 8))
    session.append(post % (b"old", b"a1" * 8), 2, b"second", b"")
    session.replay(send)
    assert sent == [(b"GET", 1, b"first"), (post % (b"n/ew==", b"b2" * 8), 2, b"second")]


def test_a_trial_keeps_what_the_setup_has_added_to_the_description() -> None:
    old = {"keys": [], "stores": [{"name": "a", "path": "/link"}]}
    new = {"keys": [], "stores": [{"name": "b"}, {"name": "a", "path": "/link", "exclude": ["/log"]}]}
    built = {"keys": ["k"], "stores": [{"name": "a", "path": "/real", "is_file": False}]}
    stores = [{"name": "b"}, {"name": "a", "path": "/real", "is_file": False, "exclude": ["/log"]}]
    assert carry_over(old, new, built) == {"keys": ["k"], "stores": stores}
