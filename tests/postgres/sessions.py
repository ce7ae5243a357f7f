"""Short forms for what a test sends to a session or to the service."""

import os
import socket

from exec_wrapper.protocol.operator_requests import COMMAND, OperatorRequest
from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.wire import HEAD, message
from replica_manager.proxy.postgresql.payloads import Signer
from tests.postgres.replicas import KEY

SESSION = b'[{"user": "app", "database": "app"}, [], 0]'


def exchange(connection, *messages, awaited=b"") -> bytes:
    """Send messages and a Sync, and return the kinds of the replies. The Sync waits for the kind `awaited`."""
    with socket.socket(fileno=os.dup(connection.fileno())) as raw, raw.makefile("rb") as replies:
        raw.settimeout(90)
        raw.sendall(b"".join(message(*one) for one in messages) + message(b"S") * (not awaited))
        kinds = b""
        while not kinds.endswith(b"Z"):
            kind, length = HEAD.unpack(replies.read(HEAD.size))
            replies.read(length - 4)
            kinds += kind
            raw.sendall(message(b"S") * (kind == awaited))
        return kinds


def ask(replicas, *fields, **named):
    request = requests.Request(*fields, **named)
    return requests.decode_reply(replicas.do(replicas._order, request, Signer(KEY).encode(request))[1])


def command(replicas, name, *arguments):
    payload = OperatorRequest(COMMAND, name, list(arguments)).encode()
    return replicas.do(replicas._order, requests.Request(requests.COMMIT), payload)[1]


def run(connection, *statements):
    for statement in statements:
        connection.execute(statement)
