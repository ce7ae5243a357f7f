"""Rehearsals on real instances of the example images."""

import base64
import json
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from benchmarks.sites.client import Client
from benchmarks.sites.flows import FLOWS, Article, run_flow
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.records.recording.format import RecordedRequest, RecordingHead, encode_head, encode_request
from replica_manager.records.state_files.state_disk import OpenStateFile, StateFileWriter
from replica_manager.records.state_files.state_file import StateHead
from replica_manager.services.errors import InstanceStartFailed
from replica_manager.services.instance import Instance
from replica_manager.services.rehearsal.findings import Result
from replica_manager.services.rehearsal.messages import split_reply
from replica_manager.services.rehearsal.report import render_text, to_document
from replica_manager.services.rehearsal.runner import InitialState, Rehearsal
from replica_manager.services.rehearsal.traffic import Traffic
from replica_manager.services.site import open_site
from replica_manager.services.wrapper_client import FRAME_BYTES_MAX, PART_BYTES_MAX, WrapperClient
from tests.images.conftest import BUILDER
from tests.replica_manager.services.rehearsal.command import run_command
from tests.replica_manager.services.sites import CATALOG
from tests.tiers import release
from tests.vm.vm_cell import press_ctrl_c, start_spare
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.netns, pytest.mark.needs(*BUILDER), pytest.mark.timeout(1800)]

PLANTED = {Path(__file__).with_name("planted.php"): "/usr/share/dokuwiki/planted.php"}


def make_instance(service: str, binds: dict[Path, str] | None = None) -> Instance:
    return Instance(CATALOG, open_site(service, CATALOG).build(CATALOG), binds=binds)


def rehearse_planted(*pages: str) -> Result:
    requests = [f"GET /planted.php?page={page} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode() for page in pages]
    rehearsal = Rehearsal(lambda: make_instance("dokuwiki", PLANTED))
    return rehearsal.run(lambda running: [running.send(request) for request in requests])


def causes(findings: list[dict]) -> list[tuple[str, str]]:
    return [(finding["request"].partition("=")[2], finding["cause"]) for finding in findings]


def assert_no_findings(report: dict) -> None:
    """DokuWiki's page about its syntax embeds another site's news feed, so that warning is correct."""
    assert (report["divergences"], report["complete"]) == ([], True)
    for warning in report["warnings"]:
        assert (warning["cause"], "id=wiki:syntax" in warning["request"]) == ("outside-call", True), warning


def test_planted_divergences_and_limits_are_found_with_their_causes() -> None:
    pages = ("upload", "memory", "download", "memory", "clock", "random", "static", "order", "look-up", "link", "none")
    result = rehearse_planted(*pages, "mail")
    document, text = to_document(result), render_text(result)
    assert causes(document["divergences"]) == [
        ("download", "unlisted-file"),
        ("memory", "state-in-memory"),
        ("clock", "real-clock"),
        ("random", "randomness"),
        ("static", "static-binary"),
        ("order", "unspecified-order"),
    ], text
    assert causes(document["warnings"]) == [
        ("upload", "unlisted-file"),
        ("static", "static-binary"),
        ("look-up", "outside-call"),
        ("link", "failed-request"),
    ], text
    memory, random = (document["divergences"][index]["differences"][0] for index in (1, 3))
    assert (memory["offset"], memory["expected"], memory["actual"]) == (6, "Visit 2", "Visit 1")
    assert random["place"] == "var-lib-dokuwiki-data: file token"
    assert "busybox ran during the request" in text
    assert "has several hard links" in document["warnings"][3]["evidence"]
    # The warm-up page embeds a news feed, whose host the instance cannot look up.
    assert [(one["kind"], one["number"]) for one in document["outside"]] == [("call", 0), ("mail", 12)], text
    assert document["outside"][1]["target"] == "planted@wiki.test"
    assert max(map(len, text.splitlines())) <= 80


class StartsOnce(Instance):
    """Loses nginx's configuration after the start, so that nginx fails when a new state makes it restart."""

    def connect(self, *arguments: Any, **options: Any) -> WrapperClient:
        wrapper = super().connect(*arguments, **options)
        self.run(["rm", "/etc/spare/nginx.conf"])
        return wrapper


@pytest.mark.long
def test_a_failed_start_is_an_error_with_the_log_and_no_divergence() -> None:
    image = open_site("dokuwiki", CATALOG).build(CATALOG)
    with pytest.raises(InstanceStartFailed, match="'nginx' exited with status 1") as raised:
        Rehearsal(lambda: StartsOnce(CATALOG, image)).run(lambda _: None)
    assert "/etc/spare/nginx.conf" in raised.value.hint


@pytest.mark.long
def test_late_work_is_part_of_its_request_unless_it_never_ends() -> None:
    result = rehearse_planted("background", "daemon", "duration")
    document = to_document(result)
    assert causes(document["divergences"]) == [("duration", "measured-duration")], render_text(result)
    assert causes(document["warnings"]) == [("daemon", "unfinished-work")], render_text(result)
    assert (result.store_writes["var-lib-dokuwiki-data"] > 0, result.is_ready) == (True, False)


@pytest.mark.long
@pytest.mark.parametrize("service", FLOWS)
@pytest.mark.parametrize("crawl_count", [10, release(60)])
def test_an_example_has_no_divergence(service: str, crawl_count: int) -> None:
    def traffic(rehearsal: Rehearsal) -> None:
        password = open_site(service, CATALOG).secret("admin_password")
        run_flow(service, rehearsal.send, password, upload_bytes=200_000, origin=f"http://{rehearsal.description.host}")
        Traffic(crawl_count=crawl_count)(rehearsal)

    result = Rehearsal(lambda: make_instance(service)).run(traffic)
    assert_no_findings(to_document(result))
    assert result.write_count >= 4


def record_session(service: str, directory: Path) -> int:
    """Log in, publish and edit on an instance.  Write a HAR file, a recording and the last state; return the count."""
    requests: list[RecordedRequest] = []
    with make_instance(service) as instance:
        wrapper = instance.start().connect()

        def send(payload: bytes) -> bytes:
            timestamp_us, seed = (2_000_000_000 + wrapper.cursor) * 10**6, bytes([wrapper.cursor]) * 32
            sequence, reply, update = wrapper.execute(payload, timestamp_us, seed)
            requests.append(RecordedRequest(sequence, timestamp_us, seed, payload, reply, update))
            return reply

        flow, article = FLOWS[service](Client(send, "http://recorded.example")), Article.of("1", 1000)
        flow.log_in(open_site(service, CATALOG).secret("admin_password"))
        flow.create(article)
        flow.edit(article)
        writer, parts = StateFileWriter(directory / "state", may_overwrite=False), list(wrapper.take_state())
        writer.begin(StateHead("test", service, 1, PART_BYTES_MAX, wrapper.cursor, 1, requests[-1].timestamp_us))
        for index, part in enumerate(parts):
            writer.add(part, is_last=index == len(parts) - 1)
        writer.finish()
        writer.close()
    head = encode_head(RecordingHead(0, PART_BYTES_MAX, FRAME_BYTES_MAX))
    (directory / "recording").write_bytes(head + b"".join(map(encode_request, requests)))
    (directory / "har").write_text(json.dumps({"log": {"entries": list(map(har_entry, requests))}}))
    return len(requests)


def har_entry(request: RecordedRequest) -> dict:
    head, _, body = request.payload.decode().partition("\r\n\r\n")
    line, *lines = head.split("\r\n")
    method, target, _ = line.split()
    headers = [dict(zip(("name", "value"), line.split(": ", 1), strict=True)) for line in lines]
    reply, url = split_reply(request.reply), "http://recorded.example" + target
    content = {"text": base64.b64encode(reply.body).decode(), "encoding": "base64"}
    return {
        "request": {"method": method, "url": url, "headers": headers, "postData": {"text": body}},
        "response": {"status": reply.status, "content": content},
    }


@pytest.mark.long
@pytest.mark.parametrize(
    ("service", "source"),
    [("django", "har"), ("dokuwiki", "recording"), release("dokuwiki", "har")],
)
def test_a_recorded_session_is_replayed_with_its_login(tmp_path: Path, service: str, source: str) -> None:
    """A replay whose login or form token failed would get other statuses, and so a warning."""
    count = record_session(service, tmp_path)
    done = run_command(service, f"--{source}", tmp_path / source, "--crawl", "3", "-o", "json")
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert_no_findings(report)
    assert report["requests"] > count + 3


@pytest.mark.long
def test_a_rehearsal_starts_from_a_state_file(tmp_path: Path) -> None:
    record_session("dokuwiki", tmp_path)
    page = json.loads((tmp_path / "har").read_text())["log"]["entries"][-1]["request"]["url"].partition("id=")[2]
    request, replies = f"GET /doku.php?do=export_raw&id={page} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode(), []
    rehearsal = Rehearsal(lambda: make_instance("dokuwiki"))
    with OpenStateFile(tmp_path / "state") as file:
        result = rehearsal.run(lambda running: replies.append(running.send(request)), InitialState.of(file.verify()))
    assert Article.of("1", 1000).text.encode() in replies[0]
    assert_no_findings(to_document(result))


@pytest.mark.parametrize(
    ("option", "message"),
    [("--har", "is not a HAR file"), ("--recording", "cannot be replayed"), ("--state", "is not a state file")],
)
def test_a_file_of_another_kind_is_refused_before_anything_starts(option: str, message: str) -> None:
    done = run_command("dokuwiki", option, __file__)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.startswith("error: ")
    assert message in done.stderr


@pytest.mark.long
def test_a_client_is_served_and_compared_live(tmp_path: Path) -> None:
    address, log = f"127.0.0.1:{free_port()}", tmp_path / "log"
    with start_spare(log, "service", "rehearse", "node", "-d", str(CATALOG.directory), "--listen", address) as process:
        until(lambda: "Ctrl-C" in log.read_text() or process.poll() is not None, "it listens", BOOT_TIMEOUT_S)
        for count in range(1, 7):
            with urllib.request.urlopen(f"http://{address}/", b"text", timeout=BOOT_TIMEOUT_S) as reply:
                assert len({note["id"] for note in json.load(reply)}) == count
        assert "6: POST /: 200, changed the state" in log.read_text()
        press_ctrl_c(process)
        assert process.wait(BOOT_TIMEOUT_S) == 0, log.read_text()
    assert log.read_text().endswith("Writes by store: 6 x var-lib-notes.\nnode: no divergences, no warnings; ready\n")


@pytest.mark.long
def test_an_interrupted_rehearsal_reports_what_it_has_seen(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with start_spare(log, "service", "rehearse", "python", "-d", str(CATALOG.directory)) as process:
        until(lambda: "state-filled" in log.read_text() or process.poll() is not None, "it compares", BOOT_TIMEOUT_S)
        press_ctrl_c(process)
        assert process.wait(BOOT_TIMEOUT_S) == 130, log.read_text()
    assert "The rehearsal stopped early. Run it again.\n" in log.read_text()
    assert "\npython: no divergences, no warnings; not shown to be ready\n" in log.read_text()
