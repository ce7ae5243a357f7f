"""Starts kept_site.py as the kept server of a `DaemonCell`, and sends it expressions."""

import ast
import sys
from dataclasses import replace

from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import OutsideRule
from replica_manager.proxy.gateway import core
from tests.exec_wrapper.adapters.daemons.conftest import HERE, DaemonCell, reply_to
from tests.exec_wrapper.adapters.outside.replicas import HOST, body


def begin(cell: DaemonCell, timeout_ms: int = 60_000, codes=("", ""), change=lambda kept: kept) -> None:
    """Each replica's server runs its one of `codes` at its start."""
    for code in codes:
        plain = cell.describe()
        command = [sys.executable, "-S", str(HERE / "kept_site.py"), plain.http_address.removeprefix("unix:")]
        server = replace(plain.processes[0], command=command, stop_signal="SIGTERM", environment={"AT_START": code})
        kept = replace(plain, processes=[server], read_prefixes=[], keeps_server=True, request_timeout_ms=timeout_ms)
        kept = replace(kept, outside=[OutsideRule(f"http://{HOST}/charge", ["POST"], m.EFFECT)])
        cell.active = [*getattr(cell, "active", ()), cell.start(change(kept))]


def post(expression: str, data: bytes = b"") -> bytes:
    content = expression.encode() + b"\n" + data
    return b"POST / HTTP/1.1\r\nHost: site\r\nContent-Length: %d\r\n\r\n%b" % (len(content), content)


def ask(cell: DaemonCell, expression: str, data: bytes = b""):
    return ast.literal_eval(body(reply_to(cell, post(expression, data))))


def through_gateway(cell: DaemonCell, *expressions: str) -> list:
    """Submit requests at the same time."""
    for number, expression in enumerate(expressions):
        cell.gateway.submit(number, post(expression), cell.now_us // 1000)
    cell.wait(3)
    replies: list[core.Reply] = sorted(cell.replies)
    cell.replies.clear()
    return [ast.literal_eval(body(one.reply)) for one in replies]
