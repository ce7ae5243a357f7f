"""The gateway's process in a real cell: its privileges, network, HTTPS and shutdown, and the effect of its polls."""

import os
import re
import signal
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from replica_manager.deploy.machine.cell import LocalCell
from replica_manager.protocol.addresses import Address
from tests.outside.servers import MailServer, PaymentServer
from tests.outside.shop_cell import ShopCell, shop_cell
from tests.replica_manager.intake.certificates import issue
from tests.replica_manager.proxy.http.uploads import connect
from tests.vm.probe_cell import NO_REPLY
from tests.waiting import until

pytestmark = [pytest.mark.disk, pytest.mark.netns, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def constant_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Show the cell a machine that is always busy. Otherwise, the load of other tests causes events at any time."""
    (tmp_path / "sitecustomize.py").write_text("import os\nos.getloadavg = lambda: (4.0 * os.cpu_count(),) * 3\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)


def require_harmless_polls(cell: ShopCell) -> None:
    def figures() -> list[object]:
        kept = [[status.get(key) for key in ("clients", "requests", "buffer")] for status in cell.statuses()]
        return [kept, {name: row["role"] for name, row in LocalCell.rows(cell).items()}]

    def logged_states() -> dict[int, str]:
        return {event["server"]: event["data"]["state"] for event in LocalCell.events(cell, "state_changed")}

    # The status shows a new state at once, but the event follows at the server's next check.
    until(lambda: logged_states() == dict.fromkeys(cell.servers, "serving"), "every server has logged its start")
    if not cell.config.cell.is_byzantine:
        until(lambda: len(LocalCell.events(cell, "host_overloaded")) == len(cell.servers), "the reports of the load")
    until(lambda: "accepts this gateway's messages" in cell.paths.log("proxy", 0).read_text(), "the first poll")
    events, before, start = cell.newest_events(), figures(), cell.status(0)["stable"]
    until(lambda: cell.status(0)["stable"] >= start + 12, "several polls")
    assert (figures(), cell.events_since(events), cell.serves()) == (before, [], True)


@pytest.mark.long
@pytest.mark.usefixtures("constant_load")
@pytest.mark.parametrize(("mode", "network"), [("spare", "namespaces"), ("rebft", "loopback")])
def test_a_gateway_from_start_to_shutdown(mode: str, network: str) -> None:
    with shop_cell(mode, network=network, timeout_s=20) as cell, ThreadPoolExecutor() as pool:
        log = cell.paths.log("proxy", 0)
        threads = Path(f"/proc/{cell.record('proxy 0').identity.pid}/task").glob("*/status")
        privileges = {tuple(re.findall(r"(?:Uid|CapPrm|NoNewPrivs):\t(\w+)", one.read_text())) for one in threads}
        assert privileges == {("65534", "0" * 16, "1")}
        require_harmless_polls(cell)

        assert cell.send("POST /orders", item="first", email="customer@example.test")[0] == 200
        assert cell.send("POST /.spare/outside")[0] == 403
        sent = 'spare_gateway_sends_total{kind="mail",result="sent",rule="mail"} 1.0'
        port = int(cell.config.gateway.admin_address.rpartition(":")[2])
        until(lambda: {sent, "spare_gateway_up 1.0"} <= set(cell.fetch("/metrics", port=port)[1].split("\n")), "mail")

        cell.payments.answering.clear()
        order = pool.submit(cell.send, "POST /orders", item="last")
        until(lambda: len(cell.payments.charges) == 2, "the order is charged")
        cell.kill("proxy 0", number=signal.SIGTERM)
        until(lambda: "stopping" in log.read_text(), "the gateway begins to stop")
        cell.payments.answering.set()
        assert order.result()[0] == 200
        until(lambda: "stopped: 2 requests answered" in log.read_text(), "the gateway stops")
        assert cell.send("GET /orders")[0] == NO_REPLY
        assert not re.search(f"{PaymentServer.api_key}|{MailServer.password}|Traceback", log.read_text())


@pytest.mark.long
def test_a_gateway_pays_mails_and_serves_https_also_after_a_renewal(tmp_path: Path) -> None:
    def order(item: str, tls: ssl.SSLContext) -> int:
        with connect(Address("127.0.0.1", cell.port), tls) as connection:
            connection.request("POST", "/orders", f"item={item}&email=customer@example.test")
            return connection.getresponse().status

    tls = issue(tmp_path)
    tmp_path.chmod(0o700)  # The gateway cannot read the files once it has given up root.
    section = f'\n[http]\ntls_certificate = "{tmp_path}/site.crt"\ntls_key = "{tmp_path}/site.key"\n'
    with shop_cell(timeout_s=20, sections=section) as cell:
        assert order("first", tls) == 200
        until(lambda: cell.relay.mails, "the receipt arrives")
        assert cell.send("POST /orders", item="plain")[0] in (400, NO_REPLY)
        renewed = issue(tmp_path)
        cell.up()
        assert order("second", renewed) == 200
        assert len(cell.payments.charges) == 2
