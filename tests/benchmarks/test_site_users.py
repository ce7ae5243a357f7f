"""The client and the users of the example services notice wrong replies."""

import io
import socket
from pathlib import Path

import pytest
from PIL import Image

from benchmarks.sites import demo_site
from benchmarks.sites.client import Client, FlowFailed
from benchmarks.sites.flows import FLOWS, PICTURE_SIZE, UPLOAD_BYTES, Article, run_flow
from benchmarks.sites.users import UserSettings, run_users

EXAMPLES = Path(__file__).parents[2] / "images" / "services"


def reply(body: str = "", status: int = 200, *headers: str) -> bytes:
    return "\r\n".join([f"HTTP/1.1 {status} X", f"Content-Length: {len(body)}", *headers, "", body]).encode()


@pytest.mark.parametrize("service", demo_site.TITLES)
def test_a_description_has_at_most_60_lines(service: str) -> None:
    assert len((EXAMPLES / service / "service.toml").read_text().splitlines()) <= 60


@pytest.mark.parametrize("service", FLOWS)
def test_a_site_that_answers_everything_with_200_fails_the_flow(service: str) -> None:
    form = "<form><input name=pwd><input name=wpName><input name=u><input name=password></form>"
    with pytest.raises(FlowFailed, match="does not contain"):
        run_flow(service, lambda request: reply(form), "secret", upload_bytes=0)


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (reply("<p>Out of order</p>", 502), "status 502; the page starts with 'Out of order'"),
        (reply("whole")[:-1], "no complete reply"),
        (b"", "no complete reply"),
        (reply("", 302, "Location: /"), "status 302"),
        (reply("", 302, "Location: https://localhost/"), "links or redirects to another address"),
    ],
)
def test_a_bad_reply_is_a_failure(answer: bytes, message: str) -> None:
    with pytest.raises(FlowFailed, match=message):
        Client(lambda request: answer).get("/")


def test_a_form_is_sent_with_its_own_values_and_the_current_cookies() -> None:
    form = """<form action="/other"><input name="q"></form><form action="save?a=1&amp;b=2">
        <input type="hidden" name="token" value="a&amp;b"><input type="checkbox" name="minor" value="1">
        <textarea name="text">x &lt; y</textarea><input name="title"><input type="submit" name="delete"></form>"""
    replies = [
        reply("", 302, "Location: /wiki/edit", "Set-Cookie: old=1", "Set-Cookie: session=2; Path=/"),
        reply(form, 200, "Set-Cookie: old=deleted; Max-Age=0"),
        reply(),
    ]
    requests: list[bytes] = []
    client = Client(lambda request: requests.append(request) or replies.pop(0))
    client.submit(client.get("/"), "title", {"title": "T"})
    assert requests[-1].startswith(b"POST /wiki/save?a=1&b=2 HTTP/1.1\r\n")
    assert b"\r\nCookie: session=2\r\n" in requests[-1]
    assert requests[-1].endswith(b"\r\n\r\ntoken=a%26b&text=x+%3C+y&title=T")


def test_the_upload_is_a_picture_of_5_mb_that_depends_on_the_seed() -> None:
    content = Article.of("1").picture.content
    assert len(content) == UPLOAD_BYTES == 5_000_000
    assert Image.open(io.BytesIO(content)).convert("RGB").size == PICTURE_SIZE
    assert Article.of("1").picture.content == content != Article.of("2").picture.content


@pytest.mark.slow
def test_users_of_a_site_that_is_down_report_failures() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        settings = UserSettings("django", (unused.getsockname(),), clients=2, session_s=0, think_time_scale=0, seed=1)
        report = run_users(settings, "secret", lambda progress: None)
    assert (report["requests"], report["failed_requests"], report["visits"]) == (2, 2, 0)
    assert "ConnectionRefusedError" in report["failures"]["flow"]["samples"][0]
    assert not all(demo_site.checks(report).values())
