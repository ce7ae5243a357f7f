"""One package serves a site on each Debian release, and its gateway trusts the authorities of its host."""

from pathlib import Path

import pytest

from tests.hosts import debian13
from tests.hosts.guest_root import RELEASE
from tests.hosts.guestbook import Guestbook
from tests.hosts.layers import CURRENT, installed
from tests.hosts.testbed import SUBNET, Guest, open_bed, paced
from tests.outside.servers import Endpoint
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]

PLACE = (f"{SUBNET}.1", 8443)
CALL = """\
    def do_GET(self):
        if self.path == "/call":
            connection = http.client.HTTPSConnection("api.test")
            connection.request("GET", "/rates")
            return self.reply(connection.getresponse().read().decode())
"""
RULE = f"""
[[outside]]
url = "https://api.test/"
methods = ["GET"]
kind = "lookup"
address = "{PLACE[0]}:{PLACE[1]}"
"""


class CallingGuestbook(Guestbook):
    description = Guestbook.description.replace("    def do_GET(self):\n", CALL) + RULE


class EndpointOnBridge(Endpoint):
    def server_bind(self) -> None:
        self.server_address = PLACE
        super().server_bind()


def fetch(gateway: Guest, path: str, *options: str) -> str:
    return gateway.attempt(f"curl --silent {' '.join(options)} http://{gateway.address}:8080{path}").stdout


@pytest.mark.parametrize("release", [RELEASE, debian13.RELEASE])
def test_a_site_in_lxc_calls_only_a_server_whose_authority_the_host_trusts(release: str, tmp_path: Path) -> None:
    with open_bed(release) as bed, bed.call(lambda: EndpointOnBridge(tmp_path)) as endpoint:
        bed.layers = installed(CURRENT, release)
        site = CallingGuestbook(bed, tmp_path, driver="lxc")
        gateway = site.hosts[0]
        with site.editing() as document:
            document["gateway"] = {"hosts": [gateway.address]}
        site.run("deploy")
        until(paced(lambda: fetch(gateway, "/") == "first "), "the site")
        assert (fetch(gateway, "/t1", "--data ''"), fetch(gateway, "/").split()) == ("added", ["first", "t1"])

        assert "its certificate is not trusted" in fetch(gateway, "/call")
        assert endpoint.calls == []

        gateway.write("/usr/local/share/ca-certificates/test.crt", endpoint.ca_file.read_text())
        gateway.run("update-ca-certificates; systemctl restart spare-gateway@shop")
        until(paced(lambda: fetch(gateway, "/call") == '{"path": "/rates"}'), "the verified call")
