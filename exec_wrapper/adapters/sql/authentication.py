"""Checks that a request comes from the proxy. A replica has only the public key, so it cannot forge one."""

import re
from base64 import b64decode
from typing import Callable, Optional

from exec_wrapper.adapters.outside.signatures import signature_check
from exec_wrapper.protocol.sql.requests import Request, decode_request
from exec_wrapper.protocol.sql.signing import PUBLIC_KEY as PUBLIC_KEY
from exec_wrapper.protocol.sql.signing import SIGNATURE_HEADER, signed_data

SIGNATURES_MAX = 2
"""While its key is being replaced, the proxy signs with both."""
_SIGNATURE = re.compile(rb"\r\n" + SIGNATURE_HEADER + rb": ([A-Za-z0-9+/]{86}==)")


def request_decoder(public_key: bytes) -> Callable[[bytes], Optional[Request]]:
    """Return a function that decodes a payload, or returns None unless it is signed with this key."""
    is_signed = signature_check([public_key.decode()])

    def decode(payload: bytes) -> Optional[Request]:
        signatures, data = _SIGNATURE.findall(payload, 0, payload.find(b"\r\n\r\n")), signed_data(payload)
        is_authentic = any(is_signed(data, b64decode(one)) for one in signatures[:SIGNATURES_MAX])
        return decode_request(payload, None) if is_authentic else None

    return decode
