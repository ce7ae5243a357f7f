"""Builds the client requests that carry fault commands to fault-injecting images (variant `+faulty`).

A fault command (`FaultOrder`) is embedded in an ordinary request, so any client can send one. The service treats that
request like any other, and all domains return the same reply, including those that run ordinary images.

A read reaches only the active replicas. A write also reaches the passive replicas, through its update, so use a write
to inject a fault into a passive replica.

Source: docs/internals/contributing.md.

`FaultKind` documents each fault. Commands survive a domain's restart, but do not travel in snapshots.
"""

import sys
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import urlencode

from exec_wrapper.examples.key_value_commands import encode_echo, encode_set
from images.recipes.fault_injection.treacherous.orders import FaultKind, FaultOrder, encode_order

__all__ = [
    "FaultKind",
    "FaultOrder",
    "encode_order",
    "http_form",
    "http_read",
    "key_value_read",
    "key_value_write",
    "treacherous_command",
]

ORDER_KEY: Final = b"spare-fault"
"""The key under which the key-value store keeps the most recently written fault commands."""


def key_value_read(*orders: FaultOrder) -> bytes:
    """Return a read-only key-value request that carries fault commands to the active replicas."""
    return encode_echo(_text(orders))


def key_value_write(*orders: FaultOrder) -> bytes:
    """Return a key-value request that writes fault commands to `ORDER_KEY`, so that passive replicas get them too."""
    return encode_set(ORDER_KEY, _text(orders))


def http_read(order: FaultOrder) -> bytes:
    """Return a request for a nonexistent page, whose path carries a fault command to the active replicas."""
    return b"GET /" + encode_order(order) + b" HTTP/1.1\r\nHost: spare\r\n\r\n"


def http_form(target: str, form: Mapping[str, object], field: str, *orders: FaultOrder) -> bytes:
    """Return a form submission that carries fault commands in one field, so that passive replicas get them too.

    Args:
        target: the path of a page that stores the submitted form.
        form: the other fields.
        field: a field that is stored unchanged in the database, and therefore appears in the update.
        orders: the fault commands.
    """
    body = urlencode({**form, field: _text(orders).decode()}).encode()
    head = f"POST {target} HTTP/1.1\r\nHost: spare\r\nContent-Type: application/x-www-form-urlencoded\r\n"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


def treacherous_command(*program: str) -> Sequence[str]:
    """Return the `[service] command` for a cell of child processes that execute fault commands.

    Args:
        program: `exec_wrapper` or `rubis_adapter.guest` and its arguments; `{channel}` and `{disk}` are substituted.
    """
    layer = "images.recipes.fault_injection.treacherous"
    own = ("--domain", "{domain}", "--orders-file", "{disk}/orders")
    return (sys.executable, "-m", layer, *own, *program)


def _text(orders: Sequence[FaultOrder]) -> bytes:
    return b" ".join(encode_order(order) for order in orders)
