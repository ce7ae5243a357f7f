"""Rehearsals of a kept and of a replaceable server, on real instances."""

from collections.abc import Callable
from pathlib import Path

import pytest

from replica_manager.services.instance import Instance
from replica_manager.services.rehearsal.findings import Finding, Result, grouped
from replica_manager.services.rehearsal.messages import encode_request, split_reply
from replica_manager.services.rehearsal.outside import CannedGateway
from replica_manager.services.rehearsal.report import render_text, to_document
from replica_manager.services.rehearsal.runner import Rehearsal
from tests.images.conftest import BUILDER
from tests.replica_manager.services.sites import CATALOG, written_site

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.needs(*BUILDER), pytest.mark.timeout(1800)]

SERVER = Path(__file__).with_name("kinds.js").read_text()
SITE = """\
name = "{kind}-kind"
server = "{kind}"
state = ["/data"]
node = {{ directory = "/srv/site", script = "main.js" }}
outside = [{{ url = "http://feed.test/", methods = ["GET"], kind = "lookup" }}]
step = [{{ name = "creating a file", run = "install -d -o www-data /srv/files; echo old > /srv/files/old" }}]

[[file]]
path = "/srv/site/main.js"
content = 'require("http").createServer((_, reply) => reply.end()).listen(process.env.PORT)'
"""
Rehearse = Callable[..., tuple[Result, list[bytes]]]


@pytest.fixture
def rehearse(tmp_path: Path) -> Rehearse:
    def run(kind: str, paths: str, at_start: str = "") -> tuple[Result, list[bytes]]:
        site, script = written_site(tmp_path, SITE.format(kind=kind)), tmp_path / "main.js"
        image, replies = site.build(CATALOG), []
        script.write_text(SERVER + at_start)
        script.chmod(0o644)
        requests = [encode_request("GET", path, [("Host", "site")]) for path in paths.split()]
        binds = {script: "/srv/site/main.js"}
        rehearsal = Rehearsal(lambda: Instance(CATALOG, image, binds=binds), print, CannedGateway(site))
        result = rehearsal.run(lambda running: replies.extend(map(running.send, requests)))
        print(render_text(result))
        return result, [split_reply(reply).body for reply in replies]

    return run


def shown(findings: list[Finding]) -> list[tuple[str, str]]:
    return [(finding.cause.value, finding.request or finding.evidence) for finding in findings]


def test_a_server_without_timers_is_confirmed_as_replaceable(rehearse: Rehearse) -> None:
    result, _ = rehearse("replaceable", "/write /write", at_start="setInterval(() => calls++, 1000)")
    assert (result.problems, result.is_ready) == ([], True)
    assert (to_document(result)["server"], to_document(result)["executions"]) == ("replaceable", 2)


def test_every_write_outside_a_request_refutes_a_replaceable_server(rehearse: Rehearse) -> None:
    result, _ = rehearse("replaceable", "/soon /write /chain /weeks /at-stop", at_start='note("start")')
    refutations = [finding.evidence for finding in result.divergences if finding.cause.value == "not-replaceable"]
    assert refutations == [
        "at its start, it changes data: file start",
        *(f"from a timer, outside any request, it changes data: file {name}" for name in ("soon", "chain", "weeks")),
        "when it is stopped, it changes data: file stop",
    ]
    assert not result.is_ready


def test_a_kept_server_keeps_its_memory_during_the_traffic_and_its_own_runs_are_no_requests(rehearse: Rehearse) -> None:
    at_start = 'note("start"); fs.writeFileSync("/srv/files/generated", "configuration")'
    result, replies = rehearse("kept", "/buy /cart /at-stop /chain /call" + " /count" * 20, at_start)
    assert (replies[-1], result.problems, result.is_ready) == (b"20", [], True)
    # Its two starts, its two timers and its stop have written.
    assert (result.methods, result.write_count, result.own_write_count) == ({"GET": 26}, 0, 5)
    assert [contact.target for contact in result.contacts] == ["GET http://feed.test/news"]
    assert result.forgotten_pages == ["GET /cart"]
    assert (to_document(result)["server"], to_document(result)["executions"]) == ("kept", 4)


def test_the_writes_of_a_start_do_not_make_a_service_ready(rehearse: Rehearse) -> None:
    result, _ = rehearse("kept", "/cart", at_start='note("start")')
    assert (result.own_write_count, result.unwritten_stores, result.is_ready) == (2, ["data"], False)


def test_one_divergence_of_a_kept_server_hides_no_other(rehearse: Rehearse) -> None:
    result, _ = rehearse("kept", "/uuid /write /boot /upload")
    assert shown(result.divergences) == [("randomness", "GET /uuid"), ("randomness", "GET /boot")]
    assert shown(result.warnings) == [("unlisted-file", "GET /upload")]


@pytest.mark.parametrize(("kind", "path", "file"), [("kept", "/remove", "old"), ("replaceable", "/touch", "empty")])
def test_a_request_that_a_cell_would_refuse_is_reported(rehearse: Rehearse, kind: str, path: str, file: str) -> None:
    result, _ = rehearse(kind, f"/write {path}")
    assert shown(result.problems) == [("refused-write", f"GET {path}")]
    assert (result.warnings[0].unlisted_data, result.is_ready) == ([f"/srv/files/{file}"], False)


def test_the_streams_of_a_kept_server_are_no_faults(rehearse: Rehearse) -> None:
    result, replies = rehearse("kept", "/events /poll /slow /count")  # The end of the poll counts too.
    assert (replies, result.problems, result.is_ready) == ([b"data: first\n\n", b"", b"slow", b"2"], [], True)
    assert (result.methods, result.statuses, result.write_count) == ({"GET": 5}, {200: 4}, 1)


def test_what_comes_on_a_stream_is_compared_and_counted(rehearse: Rehearse) -> None:
    result, _ = rehearse("kept", "/write /events-uuid /slow-error")
    assert shown(grouped(result.divergences)) == [("randomness", "GET /events-uuid")]
    assert result.error_requests == {500: ["GET /slow-error"]}


def test_a_stream_of_a_replaceable_server_is_refused_with_advice(rehearse: Rehearse) -> None:
    result, _ = rehearse("replaceable", "/write /events")
    assert (shown(result.problems), result.is_ready) == ([("refused-stream", "GET /events")], False)
    assert 'server = "kept"' in result.warnings[0].cause.explanation.remedy
