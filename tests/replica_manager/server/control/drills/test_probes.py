"""A drill's own requests, on a simulated clock."""

import asyncio
from unittest.mock import Mock

import pytest

from replica_manager.protocol.requests import Outcome
from replica_manager.server.control.drills import drill

RUN_S, REPLY_S, END_S = 0.5, 1.0, 30.0


def test_the_runs_of_a_kept_server_do_not_end_the_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The pause after a slow reply is longer than the time between two runs."""
    server, on_probe, now_s = Mock(), Mock(), 0.0

    def advance(seconds: float) -> None:
        nonlocal now_s
        now_s += max(0, seconds)
        server.core.cell.last_timestamp_us = now_s // RUN_S

    async def sleep(seconds: float) -> None:
        advance(seconds)
        if now_s > END_S:
            raise TimeoutError

    def submit(sink: Mock, _: object) -> None:
        advance(REPLY_S)
        sink.answered.set_result((Outcome.ANSWERED, b""))

    server.core.has_open_request, server.submit = False, submit
    server.open_client = lambda sink, _: sink.opened.set_result(1)
    monkeypatch.setattr(drill, "asyncio", Mock(sleep=sleep))
    monkeypatch.setattr(drill, "time", Mock(monotonic=lambda: now_s))
    with pytest.raises(TimeoutError):
        asyncio.run(drill.probe_while_idle(server, b"GET /", on_probe))
    assert 2 < on_probe.call_count <= END_S / (drill.PAUSE_FACTOR * REPLY_S)
