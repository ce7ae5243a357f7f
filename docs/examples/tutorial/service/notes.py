"""The service of the tutorial: `PUT /NAME` stores a note, and `GET /NAME` returns it.

It translates HTTP for the example key-value store, which supplies the updates, the snapshots and the storage.
"""

from collections.abc import Sequence
from pathlib import Path

from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.examples.key_value_commands import NOT_FOUND, OK, decode_reply, encode_get, encode_set
from exec_wrapper.service_adapter import Outcome, RequestContext


class Notes(KeyValueAdapter):
    service = "notes"
    read_prefixes = ()  # Every request is ordered, so each has a sequence number that `spare explain` can show.

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        head, _, body = request.partition(b"\r\n\r\n")
        method, _, rest = head.partition(b" ")
        path = rest.partition(b" ")[0]
        is_write = method == b"PUT"
        outcome = super().execute(encode_set(path, body) if is_write else encode_get(path), context)
        result = decode_reply(outcome.reply)
        if result.status == OK:
            status, text = b"200 OK", b"saved" if is_write else result.fields[0]
        elif result.status == NOT_FOUND:
            status, text = b"404 Not Found", b"no such note"
        else:
            status, text = b"400 Bad Request", b"the name or the note is too long"
        return Outcome(b"HTTP/1.1 %b\r\nContent-Length: %d\r\n\r\n%b\n" % (status, len(text) + 1, text), outcome.update)


def create_adapter(arguments: Sequence[str]) -> Notes:
    """Keep the notes in the directory that the first argument names."""
    return Notes(Path(arguments[0]))
