"""Checked requests in a simulated cell with its faults and roll-outs (N3).

The clients send them at any time, as if every offer were out of date. To the simulated service, each is a write.
"""

from collections import defaultdict
from dataclasses import replace
from itertools import count, islice

import pytest

from exec_wrapper.protocol import checked_requests as checked
from exec_wrapper.protocol.wire import Execute, ToWrapper
from replica_manager.core.cell.transitions import apply
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.version import NEWEST_VERSION
from tests.simulation.cell.client import SimulatedClient
from tests.simulation.cell.hosted import HostedDomains
from tests.simulation.cell.options import Options, draw_without_reads, quiet
from tests.simulation.cell.rules import RuleBroken, require
from tests.simulation.cell.run import Run

pytestmark = pytest.mark.slow


class Proxy(SimulatedClient):
    """Marks every other write, and sends a refused one again without the mark."""

    def send(self, payload: bytes) -> None:
        can_mark = self._number % 2 and payload.startswith(b"append ") and payload not in self._history.lethal
        is_known = all(server.core.cell.version == NEWEST_VERSION for server in self._servers)
        self._unmarked = payload
        super().send(checked.PREFIX + payload if can_mark and is_known else payload)

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        operation = self._operation
        if outcome is Outcome.MALFORMED and operation is not None and operation.number == number:
            self._history.events["mark refused"] += 1
            super().send(self._unmarked)
        else:
            super().replied(client, number, outcome, reply)


def run_checked(seed: int, options: Options, monkeypatch: pytest.MonkeyPatch) -> Run:
    run, images, feed = Run(seed, options), defaultdict[int, set[str]](set), HostedDomains.feed

    def note(hosted: HostedDomains, domain: DomainId, frame: ToWrapper) -> None:
        if isinstance(frame, Execute) and checked.is_checked(frame.payload):
            images[frame.sequence].add(hosted.images[domain])
            require(len(images[frame.sequence]) == 1, "one image executes a checked request", images[frame.sequence])
        feed(hosted, domain, frame)

    for client in run.clients:
        client.__class__ = Proxy
    with monkeypatch.context() as patch:
        patch.setattr(HostedDomains, "feed", note)
        run.go()
    run.history.events["checked"] = len(images)
    return run


def is_rolling(seed: int) -> bool:
    options = draw_without_reads(seed)
    is_newest = options.is_upgraded and options.new_version == NEWEST_VERSION and not options.old_servers
    return is_newest and options.roll_outs > 0 and not (options.layout or options.is_best_effort)


@pytest.mark.long
@pytest.mark.parametrize("seed", [*islice(filter(is_rolling, count()), 6)])
def test_n3_only_one_image_executes_a_checked_request(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    options = replace(draw_without_reads(seed), clients=3, requests_per_client=60, think_us=200_000)
    assert run_checked(seed, options, monkeypatch).history.events["checked"]


def test_without_n3_two_images_execute_one(monkeypatch: pytest.MonkeyPatch) -> None:
    options = replace(quiet(1), is_upgraded=True, has_images=True, roll_outs=1, proving_votes=3)
    options = replace(options, clients=3, requests_per_client=60, think_us=200_000)
    events = run_checked(1, options, monkeypatch).history.events
    assert min(events["checked"], events["mark refused"]) > 0
    monkeypatch.setattr(apply, "would_split_images", lambda cell, payload: False)
    with pytest.raises(RuleBroken, match="one image executes"):
        run_checked(1, options, monkeypatch)
