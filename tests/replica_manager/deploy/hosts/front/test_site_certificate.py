"""The certificates of front hosts, with real HAProxy, lego and Pebble in a network namespace of their own."""

import contextlib
import http.client
import os
import socket
import ssl
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from msgspec.structs import replace

from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.front.certificates import (
    ACCOUNT_KEY,
    RUNTIME,
    STATE,
    Certificates,
    haproxy_lines,
    host_files,
)
from replica_manager.deploy.hosts.front.site_certificate import lego
from replica_manager.deploy.hosts.front.site_certificate.chain import CertificateFailure, Chain
from replica_manager.deploy.hosts.front.site_certificate.keeper import Keeper, prepare
from replica_manager.deploy.hosts.front.site_certificate.schedule import renewal_s, retry_delay_s
from replica_manager.deploy.hosts.front.site_certificate.settings import CertificateSettings
from replica_manager.deploy.interface import Options
from replica_manager.deploy.machine.network import namespaces
from replica_manager.intake.certificate_status import GAUGES, STATUS_FILE, CertificateStatus
from replica_manager.intake.front_door import FrontDoor
from replica_manager.intake.site_certificate import SiteCertificate
from replica_manager.proxy.monitor import ProxyMonitor, ProxyState
from tests.replica_manager.deploy.hosts.front.sites import DOMAINS, SITE, STANDBY, Lab, config_in, get
from tests.replica_manager.intake.certificates import issue
from tests.waiting import until

DAY_S = 86400


def own_files(directory: Path) -> Config:
    return config_in(directory, certificate=str(directory / "site.crt"), key=str(directory / "site.key"))


class Front:
    """HAProxy on one address, and what keeps its certificate."""

    def __init__(self, lab: Lab, config: Config, address: str) -> None:
        self._lab, self.config, self.address, self.root = lab, config, address, lab.directory / address[-2:]
        self.state, self.runtime = (self.root / one.relative_to("/") / "shop" for one in (STATE, RUNTIME))
        for directory in (self.state, self.runtime):
            directory.mkdir(parents=True)
        self.start()

    def start(self) -> None:
        prepare(self.state, time.time())
        lines = haproxy_lines(self.config, root=self.root)
        text = ["global", "maxconn 50", *lines.global_lines, "defaults", "mode http", "timeout client 60s"]
        text += ["frontend plain", f"bind {self.address}:80", *lines.challenge, "http-request redirect scheme https"]
        text += ["frontend site", f"bind {self.address}:443 {lines.bind}", "http-request return status 200"]
        (self.root / "haproxy.cfg").write_text("\n".join([*text, ""]))
        self._process = subprocess.Popen([*self._lab.enter, "haproxy", "-q", "-db", "-f", self.root / "haproxy.cfg"])
        self._lab.stack.callback(self.stop)

        def is_up() -> bool:
            assert self._process.poll() is None
            with contextlib.suppress(ConnectionRefusedError):
                return bool(self.served_serial())
            return False

        until(is_up, "HAProxy")

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()

    def check(self, request: str = "", later_s: float = 0) -> CertificateStatus:
        """Do what one run of the unit does."""
        files = host_files(self.config) | {"request": request.encode()}
        keeper = Keeper(files, self.state, self.runtime, lambda: time.time() + later_s, print)
        status = namespaces.call_in(self._lab.name, keeper.run)
        monitor = ProxyMonitor(None, None, self.runtime / STATUS_FILE)
        monitor.attach(FrontDoor(), lambda: ProxyState("", 2, 0, 0))
        scraped = [monitor.registry.get_sample_value(name) for name in GAUGES]
        assert scraped == [status.expires_s, status.starts_s, bool(status.error)]
        assert status.serial == self.served_serial()
        return status

    def connect(self, port: int, tls: ssl.SSLContext | None = None) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(DOMAINS[-1])
        plain = namespaces.call_in(self._lab.name, lambda: socket.create_connection((self.address, port), 30))
        connection.sock = tls.wrap_socket(plain, server_hostname=DOMAINS[-1]) if tls else plain
        self._lab.stack.callback(connection.close)
        return connection

    def served_serial(self, tls: ssl.SSLContext | None = None) -> str:
        if tls is None:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        with contextlib.closing(self.connect(443, tls)) as connection:
            assert isinstance(connection.sock, ssl.SSLSocket)
            return f"{x509.load_der_x509_certificate(connection.sock.getpeercert(True) or b'').serial_number:x}"


@pytest.mark.netns
def test_the_standby_gets_a_certificate_of_its_own_although_it_lacks_the_address(lab: Lab) -> None:
    pebble, config = lab.pebble()
    fronts = [Front(lab, config, address) for address in (SITE, STANDBY)]
    with ThreadPoolExecutor() as threads:
        first = list(threads.map(Front.check, fronts))
    trusting = ssl.create_default_context(cafile=pebble.root_file)
    assert [(one.error, one.is_placeholder) for one in first] == [("", False)] * 2
    assert len({front.served_serial(trusting) for front in fronts}) == 2
    assert [front.check("retry 1", later_s=56 * DAY_S) for front in fronts] == first
    assert pebble.orders == 2
    token = "/.well-known/acme-challenge/" + "a" * 43
    assert get(fronts[0].connect(80), token)[:2] == (200, "text/plain")
    for path in (f"{token}<b>", f"{token}%0a", f"{token}/a", f"/a{token}", token[:-30]):
        assert get(fronts[0].connect(80), path)[0] == 302


@pytest.mark.netns
@pytest.mark.long
def test_renewals_are_served_at_once_and_close_no_connection(lab: Lab) -> None:
    pebble, config = lab.pebble()
    front, trusting = Front(lab, config, SITE), ssl.create_default_context(cafile=pebble.root_file)
    serials = [front.check().serial]
    assert get(connection := front.connect(443, trusting))[0] == 200
    serials += [front.check("renew 1").serial]
    assert (front.check("renew 1").serial, pebble.orders) == (serials[-1], 2), "a request is carried out once"
    front.config = replace(config, front=replace(config.front, domains=DOMAINS))
    serials += [front.check("renew 1").serial]
    assert len(set(serials)) == 3
    assert get(connection)[0] == 200
    front.stop()
    front.start()
    assert front.served_serial(trusting) == serials[-1]
    # This host's clock is now 61 days ahead of Pebble's, so the new certificate is due too. That must not cause a loop.
    assert "check the host's clock" in front.check("renew 1", later_s=61 * DAY_S).error
    assert (front.check("renew 1", later_s=61 * DAY_S + 300).serial, pebble.orders) == (serials[-1], 4)


@pytest.mark.netns
@pytest.mark.long
def test_a_failed_validation_is_reported_and_repeated_only_after_a_wait(lab: Lab) -> None:
    pebble, config = lab.pebble()
    standby = Front(lab, config, STANDBY)  # nothing answers at the site's address yet
    failed = standby.check()
    assert failed.is_placeholder
    assert "urn:ietf:params:acme:error:connection" in failed.error
    assert (standby.check(later_s=1700), pebble.orders) == (failed, 1)
    assert standby.check(later_s=1801).error
    assert pebble.orders == 2
    Front(lab, config, SITE)
    assert not standby.check("retry 1").error
    standby.served_serial(ssl.create_default_context(cafile=pebble.root_file))


def weak_certificate(directory: Path) -> None:
    """Write files that pass SPARE's checks, but that HAProxy cannot load on Debian."""
    key = rsa.generate_private_key(65537, 1024)
    model = x509.load_pem_x509_certificate((directory / "site.crt").read_bytes())
    times = (model.not_valid_before_utc, model.not_valid_after_utc)
    builder = x509.CertificateBuilder(model.subject, model.subject, key.public_key(), 1, *times, list(model.extensions))
    pem = serialization.Encoding.PEM
    (directory / "site.crt").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem))
    (directory / "site.key").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )


@pytest.mark.netns
def test_the_operators_files_replace_the_certificate_unless_they_are_unusable(lab: Lab) -> None:
    directory = lab.directory
    first = issue(directory, names=DOMAINS)
    front = Front(lab, own_files(directory), SITE)
    served = front.check()
    assert get(connection := front.connect(443, first))[0] == 200
    for spoil, reason in (
        (lambda: weak_certificate(directory), "HAProxy refuses"),
        (lambda: issue(directory, days=-1, names=DOMAINS), "expired"),
        (lambda: (directory / "site.key").write_text("damaged"), "the key is damaged"),
    ):
        spoil()
        status = front.check()
        assert reason in status.error
        assert replace(status, error="") == served
    second = issue(directory, days=60, names=["shop.test", "*.shop.test"])
    assert not front.check().error
    assert get(front.connect(443, second))[0] == get(connection)[0] == 200
    (front.state / "site.pem").write_text("damaged")
    assert not front.check().error
    front.stop()
    front.start()
    front.served_serial(second)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"names": ["shop.test"]}, "not valid for www.shop.test"),
        ({"names": ["*.test"]}, "not valid for www.shop.test"),
        ({"days": -1}, "expired at"),
        ({"passphrase": b"secret"}, "the key is encrypted"),
    ],
)
def test_a_deployment_refuses_unusable_files(tmp_path: Path, change: dict[str, Any], reason: str) -> None:
    issue(tmp_path, **{"names": DOMAINS, **change})
    with pytest.raises(DeployError, match=reason):
        Certificates(own_files(tmp_path), Request(""), Options(), print).check()


def test_a_chain_is_refused_if_it_is_cut_off_or_has_another_key() -> None:
    one, other = (Chain.placeholder(0).pem for _ in range(2))
    with pytest.raises(CertificateFailure, match="does not belong"):
        Chain.parse(one, other)
    with pytest.raises(CertificateFailure, match=r"cut off|damaged"):
        Chain.parse(one + other[:100], one)
    assert Chain.parse(b"a comment\n\n" + one, one).pem == one


def test_the_account_is_created_once_and_not_by_a_dry_run(tmp_path: Path) -> None:
    config = config_in(tmp_path, acme_directory="https://acme.test/dir")
    haproxy_lines(config, is_dry_run=True)
    assert not list(tmp_path.rglob(ACCOUNT_KEY))
    assert haproxy_lines(config) == haproxy_lines(config, is_dry_run=True)
    assert [path.stat().st_mode & 0o777 for path in tmp_path.rglob(ACCOUNT_KEY)] == [0o600]


@pytest.mark.parametrize("hosts", [1, 2, 3, 40])
def test_the_hosts_together_repeat_at_most_four_orders_an_hour(hosts: int) -> None:
    delays_s = [retry_delay_s(failures, hosts) for failures in range(1, 2000)]
    assert delays_s == sorted(delays_s)
    assert hosts * 3600 / delays_s[0] <= 4
    assert delays_s[-1] <= 10 * 3600


def test_certificates_of_one_day_are_renewed_at_different_times_before_a_third_is_left() -> None:
    times_s = {renewal_s(Chain.placeholder(0)) for _ in range(20)}
    assert len(times_s) > 10
    assert all(15 * 3600 < one <= 16 * 3600 for one in times_s)


@pytest.mark.parametrize(
    ("first_run", "runs"),
    [
        ("echo '2026/01/02 03:04:05 acme: error: 403 :: urn:ietf:params:acme:error:orderNotReady' >&2; exit 1", 2),
        ('cp "$HERE/mixed" "$ROOT/certificates/shop.test.pem"; exit', 2),
        ("printf 'Could not complete registration\\n\\tacme: error: 500 :: acme:error:serverInternal' >&2; exit 1", 2),
        ("echo '2026/01/02 03:04:05 acme: error: 429 :: urn:ietf:params:acme:error:rateLimited' >&2; exit 1", 1),
    ],
    ids=["finalized by the other host", "issued for the other host's key", "registered twice", "refused"],
)
def test_only_an_order_that_collides_with_another_hosts_is_repeated_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first_run: str, runs: int
) -> None:
    """Pebble never gives two clients one order, as Let's Encrypt does, so a script stands in for lego."""
    own, other = (Chain.placeholder(0).pem for _ in range(2))
    mark = b"-----BEGIN PRIVATE"
    (tmp_path / "own").write_bytes(own)
    (tmp_path / "mixed").write_bytes(other[: other.index(mark)] + own[own.index(mark) :])
    (tmp_path / "lego").write_text(
        f'#!/bin/sh\nHERE={tmp_path} ROOT=${{1#--path=}}; mkdir "$ROOT/certificates"; echo >> "$HERE/runs"\n'
        f'if [ "$(wc -l < "$HERE/runs")" = 1 ]; then {first_run}; fi\ncp "$HERE/own" "$ROOT/certificates/shop.test.pem"'
    )
    (tmp_path / "lego").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(lego, "COLLISION_PAUSE_S", (0, 0))
    settings = CertificateSettings(DOMAINS, "https://acme.test/dir", "a@shop.test")
    with pytest.raises(CertificateFailure, match=r"^acme: error: 429") if runs == 1 else contextlib.nullcontext():
        assert lego.order(settings, {"account.key": b""}).pem == own
    assert len((tmp_path / "runs").read_text()) == runs


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ('echo "$*" | grep -o "domains=[^ ]*" >&2; exit 1', "^domains=shop.test domains=a+.shop.test$"),
        pytest.param(
            "exec /usr/bin/lego --flag-of-another-version", "install lego 4", marks=pytest.mark.needs("/usr/bin/lego")
        ),
    ],
)
def test_the_common_name_is_short_and_a_lego_with_other_flags_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, reason: str
) -> None:
    (tmp_path / "lego").write_text(f"#!/bin/sh\n{script}")
    (tmp_path / "lego").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    settings = CertificateSettings([f"{'a' * 60}.shop.test", "shop.test"], "https://acme.test/dir", "a@shop.test")
    with pytest.raises(CertificateFailure, match=reason):
        lego.order(settings, {"account.key": b""})


@pytest.mark.netns
def test_only_a_proxy_for_postgresql_gets_the_key_and_it_may_start_first(lab: Lab) -> None:
    for_http = own_files(lab.directory)
    front = Front(lab, replace(for_http, front=replace(for_http.front, postgresql_port=5432)), SITE)
    file = front.runtime / "site.pem"
    proxy = SiteCertificate(file, file, may_come_later=True)
    for _ in range(2):
        issue(lab.directory, names=DOMAINS)
        status = front.check()
        assert [proxy.maybe_reload(), proxy.maybe_reload()] == [False, True]
        assert f"{x509.load_pem_x509_certificate(file.read_bytes()).serial_number:x}" == status.serial
    front.check()
    assert (proxy.maybe_reload(), proxy.maybe_reload(), file.stat().st_mode & 0o777) == (False, False, 0o640)
    front.config = for_http
    front.check()
    assert not file.exists()
