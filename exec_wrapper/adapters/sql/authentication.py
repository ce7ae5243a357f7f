"""Checks that a request comes from the proxy. A replica has only the public key, so it cannot forge one."""

import re
from binascii import a2b_base64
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
        for signature in signatures[:SIGNATURES_MAX]:
            if is_signed(data, a2b_base64(signature)):
                return decode_request(payload, None)
        return None

    return decode
