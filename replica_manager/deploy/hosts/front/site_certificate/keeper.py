"""One check of a front host's certificate: order a new one if that is due, and make HAProxy serve the right one."""

from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace

from replica_manager.deploy.hosts.front.site_certificate import lego
from replica_manager.deploy.hosts.front.site_certificate.chain import (
    PLACEHOLDER_NAME,
    CertificateFailure,
    Chain,
    utc_text,
)
from replica_manager.deploy.hosts.front.site_certificate.haproxy import SERVED_FILE, SOCKET_FILE, Haproxy
from replica_manager.deploy.hosts.front.site_certificate.schedule import renewal_s, retry_delay_s
from replica_manager.deploy.hosts.front.site_certificate.settings import (
    CERTIFICATE_FILE,
    KEY_FILE,
    REQUEST_FILE,
    SETTINGS_FILE,
    CertificateSettings,
)
from replica_manager.intake.certificate_status import STATUS_FILE, CertificateStatus
from replica_manager.system.durable_files import replace_file

ORDERS_FILE = "orders.json"


class Orders(msgspec.Struct, frozen=True):
    """What a host remembers about its orders."""

    pem: str = ""
    """The newest certificate and its key."""
    directory: str = ""
    """The ACME directory that issued it."""
    request: str = ""
    """The last request of the operator that was carried out."""
    failures: int = 0
    """The failed orders since the last successful one."""
    attempted_s: int = 0
    error: str = ""


def prepare(state: Path, now_s: float) -> Chain:
    """Return the certificate with which HAProxy starts. Write a placeholder if there is none, or it is damaged."""
    file = state / SERVED_FILE
    try:
        return Chain.parse(pem := file.read_bytes(), pem)
    except FileNotFoundError, CertificateFailure:
        replace_file(file, (chain := Chain.placeholder(now_s)).pem)
        return chain


class Keeper:
    """Checks the certificate of one HAProxy."""

    def __init__(
        self,
        files: Mapping[str, bytes],
        state: Path,
        runtime: Path,
        now_s: Callable[[], float],
        report: Callable[[str], None],
    ) -> None:
        """`files` has the deployed files by name. `state` and `runtime` are HAProxy's directories."""
        self._files, self._state, self._runtime, self._now_s, self._report = files, state, runtime, now_s, report
        self._settings = msgspec.json.decode(files[SETTINGS_FILE], type=CertificateSettings)
        self._haproxy = Haproxy(runtime / SOCKET_FILE, state / SERVED_FILE)

    def run(self) -> CertificateStatus:
        """Bring the certificate up to date, and publish the status of the one that is served afterwards.

        Raises:
            ProcessError: HAProxy does not answer.
        """
        served = prepare(self._state, self._now_s())
        if self._haproxy.fingerprint() != served.fingerprint:
            self._haproxy.install(served)
        self._share(served)  # an order may take minutes
        error, next_order_s = "", None
        try:
            if self._settings.directory:
                orders = self._order_if_due()
                error, next_order_s = orders.error, self._next_order_s(orders)
                wanted = self._newest(orders)
            else:
                wanted = Chain.parse(self._files[CERTIFICATE_FILE], self._files[KEY_FILE])
            if wanted and wanted.pem != served.pem:
                wanted.require_valid(self._settings.domains, self._now_s())
                self._haproxy.install(wanted)  # first, so that the file never holds what HAProxy cannot start with
                served = wanted
                replace_file(self._haproxy.file, wanted.pem)
                self._share(wanted)
                self._report(f"serving a new certificate from {served.issuer}, until {utc_text(served.expires_s)}")
            served.require_valid(self._settings.domains, self._now_s())
        except (CertificateFailure, OSError) as failure:
            error = error or str(failure)
        serial, is_placeholder = f"{served.leaf.serial_number:x}", served.issuer == PLACEHOLDER_NAME
        status = CertificateStatus(
            served.starts_s, served.expires_s, error, served.issuer, serial, is_placeholder, next_order_s
        )
        self._publish(STATUS_FILE, msgspec.json.encode(status), 0o644)
        return status

    def _share(self, chain: Chain) -> None:
        """Give the proxy a copy of the certificate and key if it ends TLS itself. Otherwise remove that copy."""
        file = self._runtime / SERVED_FILE
        if not self._settings.is_shared:
            file.unlink(missing_ok=True)
        elif not file.exists() or file.read_bytes() != chain.pem:
            self._publish(SERVED_FILE, chain.pem, 0o640)

    def _publish(self, name: str, content: bytes, mode: int) -> None:
        """Write a file for the proxy, which has another user, but the same group."""
        replace_file(self._runtime / name, content, mode)

    def _order_if_due(self) -> Orders:
        """Place an order if one is due, or if the operator has made a new request.

        The request `renew` orders at once. `retry` does so only if the last order has failed.
        """
        orders, now_s = self._remembered(), int(self._now_s())
        request = self._files.get(REQUEST_FILE, b"").decode()
        verb = request.partition(" ")[0] if request != orders.request else ""
        is_asked = verb == "renew" or (verb == "retry" and orders.failures > 0)
        if not is_asked and now_s < self._next_order_s(orders):
            return self._remember(replace(orders, request=request)) if verb else orders
        # The attempt counts as failed until it has succeeded, so that neither a crash nor a full disk repeats it early.
        attempt = {"failures": orders.failures + 1, "attempted_s": now_s, "error": "the last order was interrupted"}
        orders = self._remember(replace(orders, request=request, **attempt))
        try:
            chain = lego.order(self._settings, self._files)
            chain.require_valid(self._settings.domains, self._now_s())
            if renewal_s(chain) <= self._now_s():
                raise CertificateFailure("the new certificate is already due for renewal; check the host's clock")
        except CertificateFailure as error:
            return self._remember(replace(orders, error=str(error)))
        return self._remember(Orders(chain.pem.decode(), self._settings.directory, request))

    def _next_order_s(self, orders: Orders) -> int:
        """Return the Unix time at which the next order is due; 0 if there is no suitable certificate yet."""
        now_s = int(self._now_s())
        if orders.failures:
            is_clock_set_back = orders.attempted_s > now_s + 60
            delay_s = retry_delay_s(orders.failures, self._settings.hosts)
            return now_s if is_clock_set_back else orders.attempted_s + delay_s
        newest = self._newest(orders)
        return renewal_s(newest) if newest else 0

    def _newest(self, orders: Orders) -> Chain | None:
        """Return the newest certificate, unless it is from another directory or lacks a domain."""
        if orders.directory != self._settings.directory:
            return None
        chain = Chain.parse(orders.pem.encode(), orders.pem.encode())
        return None if chain.missing(self._settings.domains) else chain

    def _remembered(self) -> Orders:
        try:
            orders = msgspec.json.decode((self._state / ORDERS_FILE).read_bytes(), type=Orders)
            self._newest(orders)  # raises if the stored certificate is damaged
        except FileNotFoundError, msgspec.DecodeError, CertificateFailure:
            return Orders()
        return orders

    def _remember(self, orders: Orders) -> Orders:
        replace_file(self._state / ORDERS_FILE, msgspec.json.encode(orders))
        return orders
