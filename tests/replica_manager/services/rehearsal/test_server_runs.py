"""When a kept server runs without a request, and which servers need a confirmation."""

import pytest

from exec_wrapper.protocol.operator_requests import decode_operator_request
from images.services.compiler import compile_description
from replica_manager.services.rehearsal.confirmation import needs_confirmation
from replica_manager.services.rehearsal.server_runs import START_S, ServerRuns
from replica_manager.services.site import open_site
from tests.replica_manager.services.sites import CATALOG


class Server:
    """Replies with the given statuses, and then with `last`."""

    def __init__(self, *statuses: int, last: int = 200) -> None:
        self.statuses, self.last, self.now_s = iter(statuses), last, 0.0
        self.orders: list[tuple[float, str]] = []
        self.runs = ServerRuns(self.order, self.pass_time)

    def order(self, _: str, payload: bytes) -> int:
        self.orders.append((self.now_s, *decode_operator_request(payload).arguments))
        return next(self.statuses, self.last)

    def pass_time(self, seconds: float) -> None:
        self.now_s += seconds


def test_a_start_that_is_cut_goes_on_before_any_time_passes() -> None:
    server = Server(202, 202)
    server.runs.start()
    assert server.orders == [*[(0, "resume")] * 3, (START_S / 2, "run"), (START_S, "run")]


def test_a_stop_lets_time_pass_until_the_server_has_exited() -> None:
    server = Server(202, 202, 409)
    server.runs.stop()
    assert server.orders == [(0, "restart"), (1, "restart"), (2, "restart")]


def test_work_without_end_does_not_hold_up_the_next_pause() -> None:
    server = Server(last=202)
    server.runs.run([1, 60])
    assert {now_s for now_s, _ in server.orders} == {1, 61}


@pytest.mark.parametrize(("name", "is_needed"), [("wordpress", False), ("node", False), ("django", True)])
def test_only_a_replaceable_server_that_can_have_timers_is_confirmed(name: str, is_needed: bool) -> None:
    assert needs_confirmation(compile_description(open_site(name, CATALOG).description)) == is_needed
