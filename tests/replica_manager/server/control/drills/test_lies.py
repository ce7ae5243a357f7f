"""The falsified replies of `spare drill lie`."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replica_manager.server.control.drills.fault import falsify

HTML = b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nX-Version: 1.25\r\n\r\n"
JSON = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\r\n"


@pytest.mark.parametrize(
    ("reply", "old", "new", "can_improve"),
    [
        (HTML + b'<title>1.00</title><body><p w="2.00">Lamp</p><b>$1,249.99</b>', b"$1,249.99", b"$9,249.99", False),
        (HTML + b"<body>Menu<main><script>var price = 1.00</script><p>A &nbsp;fine day", b"fine", b"fake", True),
        (HTML + b"<body><p>fake news", b"news", b"fake", True),
        (JSON + b'{"sold": false, "name": "Teapot"}', b"Teapot", b"forged", True),
        (JSON + b'{"price": 9.99}', b"9.99", b"3.99", False),
        (b"HTTP/1.1 200 OK\r\nContent-Type: image/png\r\n\r\nwords 1.00", b"200", b"209", True),
        (b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\n\r\nwords 1.00", b"200", b"209", True),
        (b"HTTP/1.1 302 Found\r\nLocation: /\r\n\r\n", b"302", b"309", True),
        (b"\x00\x00\x00\x00\x0241", b"41", b"49", False),
        (b"\x00", b"\x00", b"\x01", False),
    ],
)
def test_one_readable_value_changes(reply: bytes, old: bytes, new: bytes, can_improve: bool) -> None:
    assert falsify(reply) == (reply.replace(old, new), can_improve)


@given(st.sampled_from([b"", HTML, HTML + b"<body>", JSON]), st.binary() | st.text("<>ab 1.9").map(str.encode))
def test_every_reply_but_the_empty_one_changes_and_keeps_its_length(head: bytes, body: bytes) -> None:
    reply = head + body
    lie = falsify(reply)
    assert (lie is None) == (not reply)
    assert lie is None or (lie.reply != reply and len(lie.reply) == len(reply))
