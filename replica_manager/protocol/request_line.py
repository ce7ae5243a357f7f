"""Names a request in events and alarms."""

import re

from exec_wrapper.adapters.operator_requests import PREFIX

REQUEST_LINE_BYTES_MAX = 200
_HTTP_REQUEST_LINE = re.compile(rb"([A-Z]+) ([!-~]+?)(?: HTTP/1\.[01]\r\n|$)")
_OPERATOR_LINE = re.compile(re.escape(PREFIX) + rb"([ -~]+)\r\n")
_TOKEN = re.compile(r"(?=.*\d).{16,}")
_QUERY_KEY = re.compile(r"[A-Za-z_.\[\]-]{1,32}=(?!=|$)")


def request_line(payload: bytes) -> str:
    """Return the method and target of a request, without query values and path segments that may be tokens."""
    head = bytes(payload[:REQUEST_LINE_BYTES_MAX])
    operator = _OPERATOR_LINE.match(head)
    if operator is not None:
        return operator[1].decode()
    found = _HTTP_REQUEST_LINE.match(head)
    if found is None:
        return f"{len(payload)} bytes"
    path, mark, query = found[2].decode().partition("?")
    segments = ["*" if _TOKEN.fullmatch(segment) else segment for segment in path.split("/")]
    keys = [_QUERY_KEY.match(pair) for pair in query.split("&") if pair]
    return f"{found[1].decode()} {'/'.join(segments)}{mark}" + "&".join(f"{key[0]}*" if key else "*" for key in keys)
