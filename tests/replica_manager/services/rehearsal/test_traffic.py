"""The crawl and the replay of HAR files, against small sites in this process."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from exec_wrapper.protocol.description import Description
from exec_wrapper.protocol.http_messages import parse_request
from replica_manager.services.errors import ServiceError
from replica_manager.services.rehearsal.browser import Browser, crawl
from replica_manager.services.rehearsal.har import read_har, replay_har
from replica_manager.services.rehearsal.session import outcome_of


def browse(page_of: Callable[[str], str], header: str = "X: 1") -> tuple[Browser, list[str]]:
    requests: list[str] = []

    def send(payload: bytes) -> bytes:
        requests.append(payload.decode())
        page = page_of(parse_request(payload).target.decode())
        return f"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n{header}\r\n\r\n{page}".encode()

    return Browser(send, Description("site", "unix:/run/site", host="site.test")), requests


def test_the_crawl_stays_on_the_site_and_prefers_new_kinds_of_pages() -> None:
    links = [*(f"/post/{number}" for number in range(50)), "http://other.test/", "mailto:a@site.test", "http://["]
    links += ["/logout", "http://site.test/über uns#top"]
    form = '<form action="/search"><input name="q"></form><form method="post" action="/delete"></form>'
    browser, requests = browse(lambda _: "".join(f'<a href="{link}">' for link in links) + form + "<![x")
    crawl(browser, ["/"], 5)
    targets = [request.split()[1] for request in requests]
    assert targets == ["/", "/post/0", "/%C3%BCber%20uns", "/search?q=a", "/post/1"]


@pytest.mark.parametrize(
    "page",
    [
        '<input type="hidden" name="csrfmiddlewaretoken" value="{}">',
        '<meta name="csrf-token" content="{}">',
        '<script>settings = {{"nonce":"{}"}}</script>',
        '<a href="/edit?_wpnonce={}&amp;x=1">',
    ],
)
def test_a_har_replay_uses_the_cookies_and_tokens_of_the_rehearsed_site(tmp_path: Path, page: str) -> None:
    old, new = "recorded+token", "replayed+token-2"
    headers = {":path": "/", "Cookie": "session=old; theme=dark", "Origin": "https://old.test", "Content-Length": "1"}
    post = {"method": "POST", "url": "https://old.test/save", "postData": {"params": [{"name": "t", "value": old}]}}
    post["headers"] = [{"name": name, "value": value} for name, value in headers.items()]
    entries = [
        {"request": {"method": "GET", "url": "https://old.test/"}, "response": {"content": {"text": page.format(old)}}},
        {"request": {"method": "GET", "url": "https://fonts.test/font"}},
        {"request": post, "response": {"status": 303}},
    ]
    (tmp_path / "har").write_text(json.dumps({"log": {"entries": entries}}))
    browser, requests = browse(lambda _: page.format(new), "Set-Cookie: session=new; HttpOnly")
    assert replay_har(browser, read_har(tmp_path / "har")) == ["POST /save: 200 instead of 303"]
    assert len(requests) == 2
    assert requests[1].endswith("Content-Length: 20\r\n\r\nt=replayed%2Btoken-2")
    assert {"Cookie: session=new; theme=dark", "Origin: http://site.test"} < set(requests[1].splitlines())


@pytest.mark.parametrize("text", ["", "[]", '{"log": {"entries": []}}', '{"log": {"entries": [{"request": {}}]}}'])
def test_a_bad_har_file_is_named(tmp_path: Path, text: str) -> None:
    (tmp_path / "bad.har").write_text(text)
    with pytest.raises(ServiceError, match=r"bad\.har"):
        read_har(tmp_path / "bad.har")


def test_a_long_poll_of_a_har_file_is_no_mismatch(tmp_path: Path) -> None:
    urls = ["/io", "/io?sid=recorded-id", "/io?sid=recorded-id&t=2", "/other"]
    response = {"status": 200, "content": {"text": '{"sid":"recorded-id"}'}}
    entries = [{"request": {"method": "GET", "url": f"http://old.test{url}"}, "response": response} for url in urls]
    (tmp_path / "har").write_text(json.dumps({"log": {"entries": entries}}))
    replies = {b"/io": b'HTTP/1.1 200 OK\r\n\r\n{"sid":"replayed-id"}', b"/io?sid=replayed-id": b""}
    description = Description("site", "unix:/run/site", host="site.test")
    browser = Browser(lambda payload: replies.get(payload.split()[1], b"HTTP/1.1 400 No\r\n\r\n"), description)
    assert replay_har(browser, read_har(tmp_path / "har")) == ["GET /other: 400 instead of 200"]


def test_further_numbers_do_not_change_the_wording_of_a_page() -> None:
    bodies = (b"1 2", b"1 2 3", b"", b"milk", b"milk milk")
    wordings = [outcome_of(1, "GET /", b"HTTP/1.1 200 OK\r\n\r\n" + body, False).wording for body in bodies]
    assert (wordings[0], len(set(wordings))) == (wordings[1], 4)
