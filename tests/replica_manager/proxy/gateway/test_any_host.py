"""The guards of calls to any public host. The calls are those that a faulty domain could ask for."""

import ipaddress
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec
import pytest

from exec_wrapper.protocol import outside_messages as m
from images.services.gateway import GatewaySettings
from images.services.schema import Outside
from replica_manager.config.schema import Config
from replica_manager.proxy.gateway import any_host
from replica_manager.proxy.gateway.core import ANY_HOST_DELIVERIES_MAX, Send
from replica_manager.proxy.gateway.metrics import GatewayMetrics
from replica_manager.proxy.gateway.sender import Result, Sender
from tests.outside.internet import OWN, OWN_6, OWN_SECOND, PUBLIC, PUBLIC_6, Internet, private_internet
from tests.outside.servers import Answer
from tests.replica_manager.proxy.gateway.benches import KEY, failure
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.netns]

MEMBER = "192.175.48.77"
REFUSED, LATER = (False, True), (False, False)
PAY = Outside("https://pay.test/v1/charges", ["GET"], "lookup", "key", "Authorization", ca_file="ca")
HOOK = Outside("http://hooks.test", ["POST"], "deferred")


class Gateway:
    """A sender with a lookup rule and a deferred rule for any host, which have the further `keys`, and named rules."""

    def __init__(self, internet: Internet, **keys: Any) -> None:
        keys = {"url": "*", "ca_file": "ca", "timeout_s": 100} | keys
        rules = [
            Outside(**{"methods": [one], "kind": kind} | keys)
            for one, kind in (("GET", "lookup"), ("POST", "deferred"))
        ]
        settings = GatewaySettings(
            name="site",
            signing_key=bytes(32),
            outside=(*rules, PAY, HOOK),
            secrets={"key": KEY},
            authorities={"ca": internet.ca_file.read_text()},
        )
        self.metrics = GatewayMetrics()
        self.sender = Sender(settings, self.metrics, is_durable=True, cell={ipaddress.ip_address(MEMBER)})

    def start(self, url: str, body: bytes | None = None, kind: str = "") -> Future[Result]:
        call = m.Call("GET", url) if body is None else m.Call("POST", url, (), body)
        return self.sender.send(Send(1, kind or (m.LOOKUP if body is None else m.DEFERRED), "key-1", call))

    def call(self, url: str, body: bytes | None = None, kind: str = "") -> Any:
        return self.start(url, body, kind).result(25)  # Less than the timeouts of the rules and of the resolver.


@pytest.fixture
def internet(tmp_path: Path) -> Iterator[Internet]:
    with private_internet(tmp_path) as running:
        yield running


@pytest.fixture
def start(internet: Internet) -> Iterator[Callable[..., Gateway]]:
    def started(**keys: Any) -> Gateway:
        stack.enter_context((gateway := Gateway(internet, **keys)).sender.running())
        return gateway

    with ExitStack() as stack:
        yield started


@pytest.fixture
def gateway(start: Callable[..., Gateway]) -> Gateway:
    return start()


def test_public_hosts_are_called_and_leave_nothing_behind(internet: Internet, gateway: Gateway) -> None:
    internet.names["six.test"] = [[PUBLIC_6]]
    for url in ("https://news.test/a?b", "https://Blog.Example.test.", "http://six.test/caf%E9", "http://a_b.test:80/"):
        assert gateway.call(url).status == 200
    assert gateway.call("https://news.test/hook", b"event").status == 200
    hosts = ["news.test", "blog.example.test", "six.test", "a_b.test", "news.test"]
    assert [call.headers["Host"] for call in internet.calls] == hosts
    assert (internet.calls[-1].body, internet.calls[-1].headers["Idempotency-Key"]) == (b"event", "key-1")
    assert failure(gateway.call("https://other.test/"), "mismatch") == LATER
    assert {one.labels["rule"] for metric in gateway.metrics.sends.collect() for one in metric.samples} == {"*"}
    assert not any([gateway.sender._resolver._open, *(turns._open for turns in gateway.sender._turns.values())])


def test_an_address_that_is_not_public_is_refused(internet: Internet, gateway: Gateway) -> None:
    addresses = (
        *("10.1.2.3", "172.16.0.1", "192.168.1.1", "127.0.0.1", "127.8.8.8", "169.254.7.7", "100.64.0.1", "0.0.0.0"),
        *("224.0.0.1", "::1", "::", "fe80::7", "fd00::7", "::ffff:10.1.2.3", "::ffff:127.0.0.1", "::10.1.2.3"),
        *("64:ff9b::10.1.2.3", "64:ff9b:1::7", "2002:a01:203::1", "2001::7", "3fff::7"),
    )
    for number, address in enumerate(addresses):
        internet.names[f"host{number}.test"] = [[address]]
        for body in (None, b"event"):
            assert failure(gateway.call(f"http://host{number}.test/", body), "no public address") == REFUSED, address
    assert internet.calls == []


@pytest.mark.parametrize("binds_anywhere", ["0", "1"])
def test_the_machine_itself_and_the_cell_are_refused(internet: Internet, gateway: Gateway, binds_anywhere: str) -> None:
    for version in ("ipv4", "ipv6"):  # As on a host of a front. The setting belongs to the test's namespace.
        Path(f"/proc/sys/net/{version}/ip_nonlocal_bind").write_text(binds_anywhere)
    for number, address in enumerate((OWN, OWN_SECOND, OWN_6, f"64:ff9b::{OWN}", MEMBER, f"64:ff9b::{MEMBER}")):
        internet.names[f"host{number}.test"] = [[address]]
        assert failure(gateway.call(f"http://host{number}.test/"), "no public address outside") == REFUSED, address
    assert internet.calls == []
    internet.names["six.test"] = [[PUBLIC_6]]
    assert [gateway.call(url).status for url in ("http://four.test/", "http://six.test/")] == [200, 200]


def test_no_rule_reaches_the_links_of_the_machine(internet: Internet, gateway: Gateway) -> None:
    """The routes appear while the gateway runs. They belong to the test's namespace."""
    routes = "route add 192.175.48.192/28 dev near table 7\nroute add local 2620:4f:8000:2::/64 dev lo\n"
    subprocess.run(["ip", "-batch", "-"], input=routes, text=True, check=True)
    neighbours = ("192.175.48.1", "192.175.48.200", "2620:4f:8000::1", "2620:4f:8000:2::9", "64:ff9b::192.175.48.1")
    for address in (OWN, OWN_6, *neighbours):
        internet.names |= {"feed.test": [[address]], "hooks.test": [[address]]}
        assert failure(gateway.call("http://feed.test/"), "own networks") == REFUSED, address
        assert failure(gateway.call("http://hooks.test/", b"event"), "own networks") == REFUSED, address
    assert internet.reached == []


def test_only_a_rule_that_names_the_site_reaches_it_on_the_machine(internet: Internet, gateway: Gateway) -> None:
    gateway.sender._settings = msgspec.structs.replace(gateway.sender._settings, url="https://hooks.test")
    internet.names["hooks.test"] = [[OWN]]
    assert failure(gateway.call("http://hooks.test/"), "own networks") == REFUSED
    assert (gateway.call("http://hooks.test/", b"event").status, internet.reached) == (200, [OWN])


def test_the_addresses_of_the_cell_come_from_its_file(internet: Internet) -> None:
    internet.names |= {"s0.test": [[MEMBER]], "front.test": [[PUBLIC_6]], "alias": [[]]}
    document = {
        "cell": {"name": "a", "kind": "hosts"},
        "service": {},
        "server": [{"id": 0, "host": "s0.test", "ssh": "root@alias", "public_address": f"{OWN}:80"}],
        "witness": [{"id": 0, "private_address": f"[{OWN_6}]:7000"}],
        "front": {"address": OWN_SECOND, "hosts": ["root@front.test"]},
    }
    addresses, unknown = any_host.cell_addresses(msgspec.convert(document, Config))
    assert (set(map(str, addresses)), unknown) == ({MEMBER, OWN, OWN_6, OWN_SECOND, PUBLIC_6}, ["alias"])


def test_numeric_hosts_local_names_and_other_ports_have_no_rule(internet: Internet, gateway: Gateway) -> None:
    numeric = (PUBLIC, "127.0.0.1", "2130706433", "0x7f.0x1", "0177.0.0.1", "127.1", "[::1]", f"[{PUBLIC_6}]", "0")
    others = ("localhost", "a.localhost", "db", "db.internal", "a.test:8080", "a.test:443", "a.test@b.test", "a..test")
    for host in (*numeric, *others):
        assert failure(gateway.call(f"http://{host}/"), "no rule") == REFUSED, host
    assert (internet.calls, internet.queries) == ([], [])


def test_a_redirect_is_not_followed_and_its_target_is_checked(internet: Internet, gateway: Gateway) -> None:
    internet.names["inner.test"] = [["10.1.2.3"]]
    internet.answer = lambda call: Answer(302, b"", {"Location": "http://inner.test/"})
    location = dict(gateway.call("http://feed.test/").headers)["Location"]
    assert failure(gateway.call(location), "no public address") == REFUSED
    assert failure(gateway.call("http://feed.test/", b"event"), "status 302") == REFUSED
    assert [call.headers["Host"] for call in internet.calls] == ["feed.test"] * 2


def test_the_address_that_was_checked_is_the_one_that_is_called(internet: Internet, gateway: Gateway) -> None:
    internet.names |= {"changing.test": [[PUBLIC], ["127.0.0.1"]], "mixed.test": [["127.0.0.1", OWN, PUBLIC]]}
    assert (gateway.call("http://changing.test/").status, internet.queries) == (200, ["changing.test"])
    assert failure(gateway.call("http://changing.test/"), "no public address") == REFUSED
    assert gateway.call("http://mixed.test/").status == 200
    assert internet.reached == [PUBLIC, PUBLIC]


def test_a_named_rule_wins_and_keeps_its_secret(internet: Internet, gateway: Gateway) -> None:
    internet.answer = lambda call: Answer(302, b"", {"Location": f"https://news.test/?{call.headers['Authorization']}"})
    location = dict(gateway.call(PAY.url).headers)["Location"]
    for url in ("https://pay.test./v1/charges", location, "https://pay.test/news", "http://pay.test/v1/charges"):
        assert gateway.call(url).status == 302
    assert [KEY in f"{call.target} {call.headers}" for call in internet.calls] == [True, True, False, False, False]
    assert failure(gateway.call("https://pay.test/v1/%63harges"), "another spelling") == REFUSED


def test_settings_cannot_add_a_secret_an_address_or_an_effect(
    internet: Internet, start: Callable[..., Gateway]
) -> None:
    gateway = start(secret="key", header="Authorization", address="127.0.0.1:80")
    assert gateway.call("http://feed.test/").status == 200
    assert (internet.reached, internet.calls[0].headers["Authorization"]) == ([PUBLIC], None)
    assert failure(gateway.call("http://feed.test/", kind=m.PROBE), "allows no probe") == REFUSED
    assert failure(start(kind="effect").call("http://feed.test/", kind=m.EFFECT), "allows no effect") == REFUSED


def test_all_hosts_share_the_rate_of_their_rule(internet: Internet, start: Callable[..., Gateway]) -> None:
    gateway = start(per_minute=1)
    for body in (None, b"event"):
        assert gateway.call("http://one.test/", body).status == 200
        assert failure(gateway.call("http://two.test/", body), "per_minute = 1") == LATER
    assert (gateway.call(PAY.url).status, len(internet.calls)) == (200, 3)


def test_calls_and_answers_have_a_size_limit(internet: Internet, gateway: Gateway) -> None:
    assert failure(gateway.call("http://feed.test/", bytes(1 << 20)), "exceeds 1 MiB") == REFUSED
    assert internet.calls == []
    internet.answer = lambda call: Answer(200, bytes(8 * m.ANSWER_BYTES_MAX))
    assert m.ANSWER_BYTES_MAX < len(gateway.call("http://feed.test/").body) < 2 * m.ANSWER_BYTES_MAX


@pytest.mark.parametrize("host", ["slow.test", "lost.test"])
def test_a_silent_host_does_not_hold_up_others(
    internet: Internet, gateway: Gateway, monkeypatch: pytest.MonkeyPatch, host: str
) -> None:
    monkeypatch.setattr(any_host, "SLOW_S", 0.1)
    calls = [gateway.start(f"http://{host}/", b"event") for _ in range(ANY_HOST_DELIVERIES_MAX)]
    for call in calls[any_host.HOST_CALLS_MAX :]:
        assert failure(call.result(25), f"earlier calls to {host}") == LATER
    assert [gateway.call(url, b"event").status for url in ("http://feed.test/", HOOK.url)] == [200, 200]
    internet.released.set()
    assert {call.result(25).status for call in calls[: any_host.HOST_CALLS_MAX]} == {200}
    assert host != "lost.test" or internet.queries.count(host) == 1


def test_a_burst_to_a_healthy_host_waits_for_its_turn(gateway: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(any_host, "SLOW_S", 100)
    calls = [gateway.start("http://feed.test/", b"event") for _ in range(ANY_HOST_DELIVERIES_MAX)]
    assert {call.result(100).status for call in calls} == {200}


def test_many_silent_hosts_do_not_hold_up_named_rules(
    internet: Internet, gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(any_host, "SLOW_S", 0.1)
    for number in range(any_host.CALLS_MAX):
        gateway.start(f"http://lost{number}.test/", b"event")
    until(lambda: len(internet.queries) == any_host.CALLS_MAX, "all names are being resolved")
    assert failure(gateway.call("http://lost.test/", b"event"), "earlier calls to public hosts") == LATER
    assert (gateway.call(HOOK.url, b"event").status, gateway.call("http://feed.test/").status) == (200, 200)


def test_look_ups_that_outlast_their_calls_are_limited(
    start: Callable[..., Gateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(any_host, "LOOK_UPS_MAX", 2)
    gateway = start(timeout_s=1)
    for call in [gateway.start(f"http://lost{number}.test/") for number in range(2)]:
        assert failure(call.result(25), "in time") == LATER
    assert failure(gateway.call("http://lost.test/"), "still being resolved") == LATER
