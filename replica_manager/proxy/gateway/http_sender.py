"""Makes one HTTP call on a connection of its own.

This uses the protocol library h11 and not a complete client, because a client is helpful in ways that are wrong here:
it repeats requests, follows redirects, keeps cookies, rewrites URLs and decompresses answers. A connection is never
reused, so a failure before the first byte of the request proves that the call was not made.
"""

import asyncio
import ssl
from urllib.parse import urlsplit

import h11

from exec_wrapper.protocol import outside_messages as m
from images.services.schema import Outside
from replica_manager.protocol.addresses import Address, parse_address
from replica_manager.proxy.gateway.connections import Resolve, connect, describe_error
from replica_manager.proxy.gateway.core import Failure
from replica_manager.proxy.gateway.guards import Request

HEAD_BYTES_MAX = 64 * 1024
_PIECE_BYTES = 16 * 1024


async def send_call(
    request: Request,
    rule: Outside,
    tls: ssl.SSLContext,
    timeout_s: float,
    resolve: Resolve | None = None,
    *,
    may_be_own: bool = False,
) -> m.Answer | Failure:
    """Send a request, and read its answer. Raises `Refused` as `connect` does."""
    url, protocol = urlsplit(rule.url), h11.Connection(h11.CLIENT, HEAD_BYTES_MAX)
    host, is_tls = url.hostname or "", url.scheme == "https"
    place = parse_address(rule.address) if rule.address else Address(host, url.port or (443 if is_tls else 80))
    writer = None
    try:
        headers = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in request.headers]
        head = protocol.send(h11.Request(method=request.method, target=request.target, headers=headers))
        data = head + protocol.send(h11.Data(request.body)) + protocol.send(h11.EndOfMessage())
        async with asyncio.timeout(timeout_s):
            connection = await connect(
                place, timeout_s, must_be_public=rule.address is None, resolve=resolve, may_be_own=may_be_own
            )
            reader, writer = await asyncio.open_connection(
                sock=connection, ssl=tls if is_tls else None, server_hostname=host if is_tls else None
            )
            writer.write(data)
            return await _read_answer(protocol, reader, wants_body=rule.kind != m.DEFERRED)
    except h11.LocalProtocolError:  # Its text would quote the header, which may be the secret.
        return Failure("the request, or the rule's secret, is not valid in HTTP", is_permanent=True)
    except (OSError, h11.RemoteProtocolError) as error:
        return Failure(f"{host}: {describe_error(error)}", may_be_sent=writer is not None)
    finally:
        if writer is not None:
            writer.transport.abort()


async def _read_answer(protocol: h11.Connection, reader: asyncio.StreamReader, *, wants_body: bool) -> m.Answer:
    """Stop as soon as the body exceeds its limit. The core recognizes such an answer by its size."""
    answer, body = m.NO_ANSWER, bytearray()
    while len(body) <= m.ANSWER_BYTES_MAX and (wants_body or not answer.status):
        match event := protocol.next_event():
            case h11.NEED_DATA:
                protocol.receive_data(await reader.read(_PIECE_BYTES))
            case h11.Response():
                headers = [(name.decode(), value.decode("latin-1")) for name, value in event.headers.raw_items()]
                answer = m.Answer(event.status_code, headers)
            case h11.Data():
                body += event.data
            case h11.EndOfMessage():
                break
            case h11.InformationalResponse():
                pass
            case _:
                raise ConnectionError
    return answer._replace(body=bytes(body))
