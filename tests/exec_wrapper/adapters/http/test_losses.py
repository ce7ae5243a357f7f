"""After the ordered reports of enough domains, the adapter refuses the clients' writes."""

import pytest

from exec_wrapper.adapter_contract import state_parts
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol import groups
from exec_wrapper.protocol.operator_requests import ACKNOWLEDGE, COMMAND, JOB, LOSSES, REPORT, OperatorRequest
from exec_wrapper.protocol.wire import REFUSE, STRAY_CHANGES, WRITES_REFUSED
from tests.exec_wrapper.adapters.http.conftest import Sites, execute, get, post, unruly

pytestmark = pytest.mark.slow


def status(adapter: GenericAdapter, request: bytes | OperatorRequest) -> int:
    return int(execute(adapter, request if isinstance(request, bytes) else request.encode()).reply.split()[1])


def report(adapter: GenericAdapter, *domains: str) -> None:
    for domain in domains:
        assert status(adapter, OperatorRequest(LOSSES, REPORT, ["2", domain])) == 204


def test_writes_are_refused_from_the_report_of_the_second_domain_until_the_acknowledgement(sites: Sites) -> None:
    adapter = sites.start(unruly(sites, read_prefixes=["PROPFIND /"]))
    report(adapter, "s0.g1", "s0.g1")
    assert status(adapter, get("/write?one")) == 200
    report(adapter, "s1.g1")
    for request in (post("/"), get("/write?two")):
        reply, update = execute(adapter, request)
        assert (reply.split()[1], b"spare service acknowledge" in reply, update) == (b"503", True, b"")
    assert execute(adapter, groups.encode_envelope([post("/"), post("/")])) == (groups.encode_replies([]), b"")
    assert execute(adapter, get("/")).reply.endswith(b"\r\n\r\none")
    assert status(adapter, get("/").replace(b"GET", b"PROPFIND")) == 200
    for request in (OperatorRequest(COMMAND, "note", ["by-hand"]), OperatorRequest(JOB, "daily")):
        assert execute(adapter, request.encode()).update

    assert status(adapter, OperatorRequest(LOSSES, ACKNOWLEDGE)) == 204
    report(adapter, "s1.g1")
    assert (status(adapter, post("/")), status(adapter, get("/write?three"))) == (200, 200)


@pytest.mark.parametrize("arguments", [[], ["1", "../x"], ["x", "s0.g1"], ["1", "a", "b"]])
def test_a_malformed_report_changes_nothing(sites: Sites, arguments: list[str]) -> None:
    reply, update = execute(sites.start(), OperatorRequest(LOSSES, REPORT, arguments).encode())
    assert (reply.split()[1], update) == (b"400", b"")


def test_the_refusal_goes_with_the_state_and_each_manager_is_told(sites: Sites) -> None:
    first, second = sites.start(), sites.start()

    def told() -> dict[str, str]:
        return {kind: text for kind, text in second.take_notices() if kind in (STRAY_CHANGES, WRITES_REFUSED)}

    assert (told(), told()) == ({STRAY_CHANGES: REFUSE}, {})
    report(first, "s0.g1", "s1.g1")
    second.set_state(first.cursor() - 1, second.state_format, iter(state_parts(first)))
    assert (status(second, post("/")), list(told())) == (503, [WRITES_REFUSED])
    second.repeat_notices()
    assert list(told()) == [STRAY_CHANGES, WRITES_REFUSED]
    status(second, OperatorRequest(LOSSES, ACKNOWLEDGE))
    assert told() == {WRITES_REFUSED: ""}
