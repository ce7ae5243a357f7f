"""Deploys what gets each front host its HTTPS certificate. `site_certificate` is the part that runs there.

Each host has its own key and certificate. With ACME, all hosts share one account. The answer to an HTTP-01 challenge
depends only on its token and that account, so the host with the site's address also answers for the others,
including those of a standby cell.
"""

import base64
import hashlib
import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config, FrontSection
from replica_manager.deploy.errors import DeployError, HostUnreachable
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.front.site_certificate import settings
from replica_manager.deploy.hosts.front.site_certificate.chain import CertificateFailure, Chain, utc_text
from replica_manager.deploy.hosts.front.site_certificate.haproxy import SERVED_FILE, SOCKET_FILE
from replica_manager.deploy.hosts.names import HostNames
from replica_manager.deploy.hosts.playbook import Report, run_certificate_tasks
from replica_manager.deploy.interface import Options
from replica_manager.intake.certificate_status import STATUS_FILE, CertificateStatus
from replica_manager.system.durable_files import replace_file

ACCOUNT_KEY = "acme-account.key"
"""In the workstation's key directory."""
STATE, RUNTIME = Path("/var/lib/spare-haproxy"), Path("/run/spare-haproxy")
"""Each cell has a directory with its name in both, as `packaging/systemd/site-certificate.conf` sets up."""
Action = Literal["deploy", "renew", "show", "remove"]


class HaproxyLines(NamedTuple):
    """The parts of HAProxy's configuration that concern the certificate."""

    global_lines: list[str]
    bind: str
    """Options of the `bind` line for HTTPS."""
    challenge: list[str]
    """The first rules of the frontend for plain HTTP."""


def haproxy_lines(config: Config, *, is_dry_run: bool = False, root: Path = Path("/")) -> HaproxyLines:
    """Return the lines for a host whose file system starts at `root`. Create the ACME account's key if necessary."""
    state, runtime = (root / base.relative_to("/") / config.cell.name for base in (STATE, RUNTIME))
    challenge = []
    if config.front.acme_directory:
        answer = f"%[path,field(-1,/)].{_thumbprint(_account_key(config, is_dry_run=is_dry_run))}"
        # The reply repeats a part of the request, so that part may be nothing but a token (RFC 8555, section 8.3).
        condition = "{ path_reg ^/[.]well-known/acme-challenge/[A-Za-z0-9_-]{22,128}$ }"
        challenge = [f'http-request return status 200 content-type text/plain lf-string "{answer}" if {condition}']
    socket = f"stats socket {runtime / SOCKET_FILE} mode 600 level admin"
    return HaproxyLines([socket], f"ssl crt {state / SERVED_FILE}", challenge)


def share_account(primary: Config, standby: Config) -> None:
    """Give a new standby the primary's ACME account, so that it gets certificates before the site's name leads to it.

    Raises:
        DeployError, OSError: the key cannot be read or written.
    """
    # The first deployment creates the standby's other keys in this directory.
    source, target = key_directory(primary) / ACCOUNT_KEY, standby.path.parent / "keys" / ACCOUNT_KEY
    is_useful = standby.front.acme_directory and set(primary.front.domains) & set(standby.front.domains)
    if is_useful and source.exists() and not target.exists():
        target.parent.mkdir(mode=0o700, exist_ok=True)
        replace_file(target, _read(str(source)))


def status_file(config: Config) -> Path:
    """Return the argument of `spare proxy --certificate-status` on a front host."""
    return RUNTIME / config.cell.name / STATUS_FILE


def shared_file(config: Config) -> Path:
    """Return where a proxy that ends TLS itself finds the host's certificate and key, while HAProxy runs."""
    return RUNTIME / config.cell.name / SERVED_FILE


def host_files(config: Config, *, is_dry_run: bool = False) -> dict[str, bytes]:
    """Return the files of each front host, by name.

    Raises:
        DeployError: a file that the cell file names cannot be read.
    """
    front = config.front
    email = front.acme_email or f"hostmaster@{front.domains[0]}"
    host_count, is_shared = len(front.hosts or config.server), bool(front.postgresql_port)
    own = settings.CertificateSettings(front.domains, front.acme_directory, email, host_count, is_shared)
    files = {settings.SETTINGS_FILE: msgspec.json.encode(own)}
    if not front.acme_directory:
        return files | {settings.CERTIFICATE_FILE: _read(front.certificate), settings.KEY_FILE: _read(front.key)}
    files[settings.ACCOUNT_FILE] = _account_key(config, is_dry_run=is_dry_run)
    return files | ({settings.AUTHORITY_FILE: _read(front.acme_ca_file)} if front.acme_ca_file else {})


def check_files(front: FrontSection) -> None:
    """Refuse the operator's files if the hosts could not use them.

    Raises:
        DeployError: with the file and the reason.
    """
    if front.certificate:
        try:
            Chain.parse(_read(front.certificate), _read(front.key)).require_valid(front.domains, time.time())
        except CertificateFailure as error:
            hint = "name a PEM chain for all `domains` and its unencrypted key in [front]"
            raise DeployError(f"{front.certificate} cannot be used for HTTPS: {error}", hint) from error
    if front.acme_ca_file:
        try:
            x509.load_pem_x509_certificates(_read(front.acme_ca_file))
        except ValueError as error:
            message = f"{front.acme_ca_file} contains no certificate in PEM format"
            raise DeployError(message, "correct `acme_ca_file` in [front]") from error


def summary(status: CertificateStatus) -> str:
    """Return one sentence about the certificate that a host serves."""
    if status.is_placeholder:
        return "serves a self-signed certificate, which browsers refuse"
    return f"serves a certificate from {status.issuer}, valid until {utc_text(status.expires_s)}"


class Certificates:
    """The certificates on the front hosts of one cell."""

    def __init__(self, config: Config, request: Request, options: Options, report: Report) -> None:
        """`config` is the cell file as the workstation reads it."""
        self._config, self._request, self._options, self._report = config, request, options, report
        self.has_failed = False
        """Whether `deploy` has left a host without the certificate that it should have."""

    def check(self) -> None:
        """Refuse files that the hosts could not use.

        Raises:
            DeployError: with the file and the reason.
        """
        check_files(self._config.front)

    def deploy(self, hosts: Sequence[Host]) -> bool:
        """Give each host, whose HAProxy must be running, a certificate. Return whether anything changed.

        A failed order does not stop the deployment: the site's DNS records may not exist yet, and the host tries again.

        Raises:
            DeployError: a file is missing, or a step has failed.
        """
        is_changed = False
        for host in hosts:  # in turn, so that no two of them work on the same order
            try:
                has_steps, status = self.run(host, "deploy")
            except HostUnreachable:
                self._report(f"warning: {host.name} cannot be reached, so its certificate was not checked")
                continue
            is_changed |= has_steps
            if status and status.error:
                self.has_failed = True
                retry = f"; it tries again after {utc_text(status.next_order_s)}" if status.next_order_s else ""
                self._report(f"warning: {host.name} {summary(status)}{retry}\n{status.error}")
            elif status and has_steps and not self._request.dry_run:
                self._report(f"{host.name}: {summary(status)}")
        return is_changed

    def remove(self, host: Host) -> bool:
        """Delete the keys on a host that leaves the front. Return whether it had any. Raises as `run`."""
        return self.run(host, "remove")[0]

    def run(self, host: Host, action: Action) -> tuple[bool, CertificateStatus | None]:
        """Act on one host. Return whether that took a step, and the host's status, if it has one.

        Raises:
            DeployError: a file is missing, the host cannot be reached, or a step has failed.
        """
        config, names = self._config, HostNames.of(self._config)
        files = host_files(config, is_dry_run=self._request.dry_run) if action in ("deploy", "renew") else {}
        layout = {
            "action": action,
            "cell": names.cell,
            "unit": names.unit("certificate"),
            "timer": names.unit("certificate", "timer"),
            "directory": str(names.directory / "certificate"),
            "state": str(STATE / names.cell),
            "status": str(status_file(config)),
            "has_acme": bool(config.front.acme_directory),
            "may_downgrade": False,
        }
        text = " ".join(f"{name}:{base64.b64encode(content).decode()}" for name, content in files.items())
        has_steps, answer = run_certificate_tasks(host, layout, text, self._request, self._options, self._report)
        try:
            status = msgspec.json.decode(str(answer), type=CertificateStatus) if answer else None
        except msgspec.DecodeError as error:
            raise DeployError(f"{host.name} has a damaged certificate status: {error}", "check the host") from error
        return has_steps, status


def _read(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        message = f"the front needs {path}, which cannot be read: {error.strerror}"
        raise DeployError(message, "put it on this machine, which copies it to the front hosts") from error


def _account_key(config: Config, *, is_dry_run: bool) -> bytes:
    file = key_directory(config) / ACCOUNT_KEY
    if file.exists():
        return _read(str(file))
    form = serialization.PrivateFormat.TraditionalOpenSSL  # lego reads no other
    key = ec.generate_private_key(ec.SECP256R1())
    pem = key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption())
    if not is_dry_run:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(file, pem)
    return pem


def _thumbprint(pem: bytes) -> str:
    """Return the JWK thumbprint of an account's key. Source: RFC 7638."""

    def encoded(data: bytes) -> str:
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    try:
        key = serialization.load_pem_private_key(pem, None)
    except ValueError, TypeError:
        key = None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
        raise DeployError(f"{ACCOUNT_KEY} in the key directory is damaged", "delete it to get a new ACME account")
    point = key.public_key().public_numbers()
    jwk = {"crv": "P-256", "kty": "EC", "x": encoded(point.x.to_bytes(32)), "y": encoded(point.y.to_bytes(32))}
    return encoded(hashlib.sha256(json.dumps(jwk, separators=(",", ":")).encode()).digest())
