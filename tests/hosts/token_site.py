"""A web service that keeps a list of tokens, and a load for it. Both run in guests, with the installed package.

`POST /TOKEN` appends the token to one of ten lists, so a lost or repeated write shows. `GET /` returns all tokens.
`GET /head` returns the head of the request, and `PUT /` the size of its body.
`GET /busy` first computes for a fifth of a second.
"""

import http.client
import itertools
import json
import ssl
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.examples.key_value_commands import decode_fields, encode_append, encode_get, encode_set
from exec_wrapper.service_adapter import Outcome, RequestContext

CLIENTS = 4
OVERWRITING = b"over"
"""A token with this prefix replaces its list, so that the state keeps its size."""


class TokenSite(KeyValueAdapter):
    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        method, target, _ = request.split(b" ", 2)
        head, _, body = bytes(request).partition(b"\r\n\r\n")
        if method == b"PUT" or target == b"/head":
            super().execute(encode_get(b"0"), context)  # advances the cursor
            return Outcome(_reply(b"%d" % len(body) if method == b"PUT" else head), b"")
        if method == b"POST":
            encode = encode_set if target[1:].startswith(OVERWRITING) else encode_append
            update = super().execute(encode(target[-1:], target[1:] + b" "), context).update
            return Outcome(_reply(b"added"), update)
        end_s = time.process_time() + 0.2 * (target == b"/busy")
        while time.process_time() < end_s:
            pass
        replies = [KeyValueAdapter.execute(self, encode_get(b"%d" % digit), context).reply for digit in range(10)]
        return Outcome(_reply(b"".join(field for reply in replies for field in decode_fields(reply, 1))), b"")


def _reply(body: bytes) -> bytes:
    return b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)


def create_adapter(arguments: Sequence[str]) -> TokenSite:
    return TokenSite(Path(arguments[0]))


def write_until_input_ends(prefix: str, front: str = "", authority: str = "") -> None:
    """Add tokens through the proxy, or the `front` at this address, without any retry. Print one JSON line for each."""
    numbers, is_over, printing = itertools.count(), threading.Event(), threading.Lock()

    def write() -> None:
        connection = http.client.HTTPConnection("127.0.0.1", 8080, timeout=120)
        if front:
            context = ssl.create_default_context(cafile=authority)
            context.check_hostname = False
            connection = http.client.HTTPSConnection(front, timeout=120, context=context)
        while not is_over.wait(0.1):
            token, began_s = f"{prefix}{next(numbers)}", time.monotonic()
            try:
                connection.request("POST", f"/{token}")
                reply = connection.getresponse()
                outcome = f"{reply.status} {reply.read().decode()}"
            except (OSError, http.client.HTTPException) as error:
                connection.close()
                outcome = repr(error)
            with printing:
                print(json.dumps([token, outcome, time.monotonic() - began_s]), flush=True)

    for _ in range(CLIENTS):
        threading.Thread(target=write).start()
    sys.stdin.read()
    is_over.set()


if __name__ == "__main__":
    write_until_input_ends(*sys.argv[1:])
