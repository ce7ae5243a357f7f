"""Credentials are masked wherever they are recognized, and nothing else is."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replica_manager.admin.masking import PIECE_BYTES, STEPS_MAX, credentials_in, mask

PART = '--b1\r\nContent-Disposition: form-data; name="{}"\r\n\r\n{}\r\n'
CASES = [
    ("Cookie: {}\r\nHost: a", "a=1; sid=2"),
    ("x\r\nset-cookie: {}\r\n\r\n", "id=1; Path=/"),
    ("Authorization: {}\r\n", "Basic dTpw"),
    ("Proxy-Authorization:{}\r\nA: b", "Digest a,\r\n folded"),
    ("X-Api-Key: {}\r\n", "k"),
    ("X-Auth-Token: {}\r\n", "<t>"),
    ("Location: https://{}@example.org/", "user:p@ss"),
    ("GET /login?user=a&password={} HTTP/1.1", "hunter2"),
    ("GET /?access_token={}&page=2 HTTP/1.1", "t"),
    ("GET /reset/{}/confirm HTTP/1.1", "0123456789AbCdEf0123456789"),
    ("u=admin&p={}&do=login", "two words"),
    ("user%5Bpassword%5D={}&a=b", "x"),
    ("next=%2Fa%3Ftoken%3D{}&a=b", "x"),
    ('{{"name": "a", "clientSecret" : "{}", "b": 1}}', 'x\\"y'),
    ('{{"otp": {}, "b": 1}}', "123456"),
    ('{{"credentials": {}, "b": 1}}', '{"a": ["}", 1]}'),
    ('{{"body": "{{\\"token\\":{}", "b": 1}}', '\\"x\\"}'),
    (PART.format("user", "a") + PART.format("password", "{}") + "--b1--", "x\r\n--y"),
    ('<input type="hidden" name="csrf_token" value="{}">', "x"),
    ("<input value='{}' name='sectok'><input value='b'>", "x"),
    ("<password>{}</password>", "x"),
    ('s:4:"pass";s:1:"{}";', "x"),
    ("GET /callback?code={}&page=2 HTTP/1.1", "x"),
    ("GET /file?sig={} HTTP/1.1", "x"),
    ("GET /post.php?_wpnonce={} HTTP/1.1", "x"),
    ("GET /a.css HTTP/1.1\r\nReferer: http://a/reset/{}/\r\n", "0123456789AbCdEf0123456789"),
    ("HTTP/1.1 302 Found\r\nLocation: /reset/{}\r\n", "0123456789AbCdEf0123456789"),
    ("p={}&u=admin", "x"),
    ("u=a&pw={}", "x"),
    ("login=a&passchk={}", "x"),
    ("UPDATE `users` SET `user_pass` = '{}' WHERE id = 1", "x"),
    ("bob:$2y${}:Bob:user", "10$" + "aB./" * 13),
    ("\x03bob\x22$P${}\x00", "B" + "aB./" * 7),
    ("\x01$argon2id${}\x00", "v=19$m=65536,t=3,p=4$c2FsdA$aGFzaA"),
    ("\x01pbkdf2_sha256${}\x00", "600000$c2FsdA$aGFzaGhhc2g="),
    ("\x00tmp/sess_{}\x00", "0123456789abcdefghijklmnop"),
    ("x eyJ{} y", "hbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0.c2ln"),
    ("use Bearer {} here", "abcdefgh.123"),
    ("-----BEGIN PRIVATE KEY-----{}-----END PRIVATE KEY-----", "\nMII\n"),
]


@pytest.mark.parametrize(("template", "secret"), CASES)
def test_only_the_credential_is_replaced(template: str, secret: str) -> None:
    assert mask(template.format(secret).encode()) == template.format("[masked]").encode()


@pytest.mark.parametrize(
    "text",
    [b"GET /blog/a-post-of-2024-about-keys?p=12 HTTP/1.1", b'{"author": "a", "passive": 1}', b"https://a.org/@b"],
)
def test_ordinary_text_is_unchanged(text: bytes) -> None:
    assert mask(text) == text


@pytest.mark.parametrize("text", [b'{"token": "SECRET', b"password=SECRET", PART.format("token", "SECRET").encode()])
def test_a_value_without_an_end_is_masked(text: bytes) -> None:
    assert b"SEC" not in mask(text)


def test_a_form_value_may_contain_any_character() -> None:
    assert mask(b'password=a"<\nb&c=d', is_form=True) == b"password=[masked]&c=d"


def test_markers_tell_values_apart_only_with_the_same_key() -> None:
    markers = [mask(b"token=" + value, key) for value, key in ((b"a", b"k"), (b"b", b"k"), (b"a", b"other"))]
    assert len(set(markers)) == 3
    assert mask(b"token=a", b"k") == markers[0]


def test_a_repeated_credential_is_masked_without_its_name() -> None:
    known = credentials_in(b"POST /?password=hunter%32 HTTP/1.1\r\nCookie: a=0123456789; Domain=example.org\r\n")
    assert mask(b"hunter2 0123456789 example.org", known=known) == b"[masked] [masked] example.org"


@pytest.mark.parametrize("offset", [-6, -1, 0, 1])
def test_a_name_is_found_across_pieces(offset: int) -> None:
    assert mask(b" " * (PIECE_BYTES + offset) + b"password=x").endswith(b"password=[masked]")


@pytest.mark.slow
def test_text_beyond_the_limit_of_work_is_masked_whole() -> None:
    masked = mask(b"://" * (STEPS_MAX + 1) + b" password=x and more")
    assert masked == b"://" * STEPS_MAX + b"[masked]"


@given(st.lists(st.sampled_from([*(case[0].encode()[:cut] for case in CASES for cut in (9, 99)), b"\\", b"\xff"])))
def test_a_cookie_is_masked_after_any_text(pieces: list[bytes]) -> None:
    assert b"SECRET" not in mask(b"".join(pieces) + b"\r\nCookie: SECRET\r\n")
