"""Compares the workstation's keys with those on the hosts, and lists the files that each host needs.

Hosts renew their certificates and exchange revocations, so their files may be newer than the workstation's. Nothing
newer is overwritten, and nothing is deleted.

With `pbft` and `rebft`, a host gets no key but its own server's. A signing key is copied only at a bootstrap, for which
it was just created: a server that got an earlier key back after losing its log could vote twice. A host
that has lost its TLS key may have been reinstalled after an intrusion, so that key is revoked and never copied again.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from cryptography import x509
from msgspec.structs import replace

from agreement.identifiers import MemberId
from agreement.pbft.membership import Enrolment
from images.manifest import file_digest
from replica_manager.admin.pki.cell_keys import ensure_keys, host_files, replace_member_key
from replica_manager.admin.pki.certificates import key_id_of
from replica_manager.admin.pki.keys import load_certificate
from replica_manager.admin.pki.signing_keys import ensure_membership
from replica_manager.byzantine.signing import public_key_of
from replica_manager.config import signing_files
from replica_manager.config.key_files import HANDOVERS, MEMBERSHIP, OPERATORS_AUTHORITY, REVOKED, member_files
from replica_manager.config.paths import CellPaths, key_directory
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import sections_on, title
from replica_manager.deploy.hosts.facts import Copy, Survey
from replica_manager.deploy.hosts.safety import former_host_error, needs_bootstrap
from replica_manager.system.durable_files import replace_file
lazy from replica_manager.admin.pki.enrolments import install
lazy from replica_manager.deploy.hosts.host_tpms import enrolments_to_install

AUTHORITIES = ("authority.crt", OPERATORS_AUTHORITY)
AUTHORITY_KEY = "authority.key"


def erase_server_keys(config: Config, directory: Path) -> None:
    """Erase the workstation's copies of the servers' signing keys."""
    for name in (f"s{server.id}" for server in config.server):
        for secret in signing_files.read_secrets(directory, name):
            signing_files.erase_secret(directory, name, public_key_of(secret))


class HostKeys:
    """The workstation's key directory, for one deployment."""

    def __init__(self, survey: Survey, local: Config) -> None:
        """`local` is the cell file as this machine reads it."""
        self._survey, found = survey, key_directory(local)
        self._directory = found if (found / AUTHORITIES[0]).exists() else local.path.parent / "keys"
        self._cell_file = local.path
        self._to_revoke = list(dict.fromkeys([*self._displaced(), *self._retired()]))
        self._is_new_membership = survey.model.has_membership and needs_bootstrap(survey)

    def _displaced(self) -> list[MemberId]:
        """Return the members whose former hosts must be kept out of the cell, should they come back."""
        survey = self._survey
        if survey.request.discard_state:
            return [member for member in survey.members if survey.is_moved(member)]
        if survey.model.has_membership and survey.request.action == "deploy" and not needs_bootstrap(survey):
            return list(filter(self._has_lost_key, survey.members))
        if survey.subject is None or survey.request.action != "replace":
            return []
        # An earlier attempt may already have given the new host its key.
        is_resumed = not survey.request.cell_text and self._has_same_key(survey.subject)
        return [] if is_resumed else [survey.subject]

    def _retired(self) -> Iterator[MemberId]:
        """Yield the members that were stopped for a move that was given up. They run again only with a new key."""
        for member in self._survey.members:
            own, marked = member_files(self._directory, member).certificate, self._survey.of(member).replaced_key
            if marked and own.exists() and marked == key_id_of(load_certificate(own)):
                yield member

    def key_to_retire(self) -> str:
        """Return the id of the key with which the member to be moved runs.

        Raises:
            DeployError: this machine could not give it a new one.
        """
        member = self._survey.subject
        assert member is not None
        own = member_files(self._directory, member).certificate
        for file in (own, self._directory / AUTHORITY_KEY):
            if not file.exists():
                message = f"{title(member)} needs a new key, but {file} does not exist"
                raise DeployError(message, "use the key directory with which the cell was set up")
        return key_id_of(_certificate(self._there(member).get(own.name, "")) or load_certificate(own))

    def _has_lost_key(self, member: MemberId) -> bool:
        own = member_files(self._directory, member)
        return own.certificate.exists() and own.key.name not in self._there(member)

    def _has_same_key(self, member: MemberId) -> bool:
        key = member_files(self._directory, member).key
        return key.exists() and self._there(member).get(key.name) == file_digest(key)

    def _there(self, member: MemberId) -> Mapping[str, str]:
        """Return the key files on the host of `member`; see `HostFacts.keys`."""
        return self._survey.hosts[self._survey.host_of(member)].keys

    @property
    def must_issue(self) -> bool:
        """Whether `issue` has anything to create."""
        files = [path for member in self._survey.members for path in host_files(self._directory, member)]
        return (
            bool(self._tpms_to_install() or self._to_revoke)
            or self._is_new_membership
            or not all(path.exists() for path in files)
        )

    def _tpms_to_install(self) -> Mapping[int, Enrolment]:
        if not self._survey.config.cell.has_tpms:
            return {}
        return enrolments_to_install(self._survey, self._directory)

    def require_same_authority(self) -> None:
        """Refuse hosts whose keys come from another key directory.

        Raises:
            DeployError: with the first such host.
        """
        hint = f"copy the key directory with which the cell was set up to {self._directory}"
        for name, host in self._survey.reachable.items():
            for file in (self._directory / authority for authority in AUTHORITIES if authority in host.keys):
                if not file.exists():
                    raise DeployError(f"{name} has keys of this cell, but {file} does not exist", hint)
                if not _is_same_key(_certificate(file.read_text()), _certificate(host.keys[file.name])):
                    raise DeployError(f"{name} trusts another certificate authority than {file}", hint)
        if self._survey.model.has_membership:
            self._require_membership(hint)

    def _require_membership(self, hint: str) -> None:
        hosts, file = self._survey.reachable, self._directory / MEMBERSHIP
        if self._directory == CellPaths.of(self._survey.config).keys:
            # The keys that a deployment creates and erases here would be those of a running server.
            message = f"{self._directory} is a server's key directory, which must not hold the operator's key"
            raise DeployError(message, "deploy from a machine that is none of the cell's hosts")
        if holders := [name for name, host in hosts.items() if AUTHORITY_KEY in host.keys]:
            message = f"{holders[0]} has the authority's key from another mode, and could pose as any server"
            raise DeployError(message, f"move {self._directory} and the hosts' key directories away, and deploy again")
        if self._is_new_membership:
            return
        if not file.exists():
            raise DeployError(f"the cell has been bootstrapped, but {file} does not exist", hint)
        signing_files.trusted_membership(self._directory)  # No server starts without the handovers.
        others = [name for name, host in hosts.items() if host.keys.get(MEMBERSHIP) not in (None, file_digest(file))]
        if len(others) > self._survey.config.cell.f:
            raise DeployError(f"{', '.join(others)} have another membership than {file}", hint)

    def require_no_former_host(self) -> None:
        """Refuse a host that was replaced and has come back. With the current key, its member would run twice.

        Raises:
            DeployError: with the first such host.
        """
        survey = self._survey
        for member in () if survey.request.discard_state else survey.members:
            name = member_files(self._directory, member).certificate.name
            installed = _certificate(self._there(member).get(name, ""))
            is_revoked = installed is not None and self._is_revoked_on_hosts(installed)
            if is_revoked and survey.is_moved(member) and survey.of(member).has_state:
                raise former_host_error(survey, member)

    def _is_revoked_on_hosts(self, certificate: x509.Certificate) -> bool:
        return self._survey.is_confirmed(_revocation(certificate) in host.keys for host in self._survey.hosts.values())

    def issue(self) -> None:
        """Create the missing keys, and replace those of members that move to a new host.

        Raises:
            KeysError: the key directory cannot be used.
        """
        is_new = not self._directory.exists()
        ensure_keys(self._survey.config, self._directory)
        if is_new:
            (self._directory / ".gitignore").write_text("*\n")
        for server, enrolment in self._tpms_to_install().items():
            install(self._directory, server, enrolment)
        if self._is_new_membership:
            erase_server_keys(self._survey.config, self._directory)
            self._keep_former_membership()
            # The record that makes the cell a standby is beside this machine's cell file.
            ensure_membership(replace(self._survey.config, path=self._cell_file), self._directory, is_new_cell=True)
        while self._to_revoke:
            replace_member_key(self._survey.config, self._directory, self._to_revoke.pop())

    def _keep_former_membership(self) -> None:
        """Keep a copy of the membership file. The state that a bootstrap sets aside cannot start without it."""
        file = self._directory / MEMBERSHIP
        if file.exists() and any(self._survey.of(member).has_state for member in self._survey.members):
            replace_file(file.with_suffix(f".former-{file_digest(file)[:12]}.json"), file.read_bytes())

    def copies(self, host: str) -> Sequence[Copy]:
        """Return the files to copy to `host`.

        Raises:
            DeployError: another workstation has revoked a key that would be installed.
        """
        members = sections_on(self._survey.config, host)
        names = dict.fromkeys(name for member in members for name in self._needed(member))
        target = CellPaths.of(self._survey.config).keys
        return [Copy(str(self._directory / name), str(target / name), "0600") for name in names]

    def _needed(self, member: MemberId) -> Iterator[str]:
        """Yield the key files that the host of `member` lacks or has in an older version."""
        there, own = self._there(member), member_files(self._directory, member)
        if self._needs_identity(member):
            yield from (own.key.name, own.certificate.name)
        if self._is_new_membership:
            keys = signing_files.party_directory(self._directory, str(member)).glob("*.key")
            yield from (MEMBERSHIP, HANDOVERS, *(str(path.relative_to(self._directory)) for path in keys))
        for path in host_files(self._directory, member):
            name = str(path.relative_to(self._directory))
            if name == AUTHORITY_KEY and self._survey.model.liars_max:
                continue  # listed until the membership exists
            # A server with a log has the handovers there. One without must not begin with keys that were replaced.
            must_be_current = name == HANDOVERS and not self._survey.of(member).has_state
            is_outdated = must_be_current and there.get(name) != file_digest(path)
            if name not in there or is_outdated or (name in AUTHORITIES and _is_newer(path, there[name])):
                yield name

    def _needs_identity(self, member: MemberId) -> bool:
        """Return whether the member's TLS key and certificate must be copied to its host."""
        there, own = self._there(member), member_files(self._directory, member)
        if not own.certificate.exists():
            return True
        certificate, installed = load_certificate(own.certificate), there.get(own.certificate.name, "")
        if self._is_revoked_on_hosts(certificate):
            # Another workstation has replaced this member, and only it knows the key that is valid now.
            if member not in self._to_revoke and installed and own.key.name in there and not self._has_same_key(member):
                return False
            if not (self._directory / _revocation(certificate)).exists():
                message = f"the key of {title(member)} in {self._directory} has been revoked"
                raise DeployError(message, "copy the key directory from the machine that revoked it")
        if member in self._to_revoke or not self._has_same_key(member):
            return True
        return not _is_same_key(certificate, _certificate(installed)) or _is_newer(own.certificate, installed)


def _revocation(certificate: x509.Certificate) -> str:
    return f"{REVOKED}/{key_id_of(certificate)}.pem"


def _certificate(text: str) -> x509.Certificate | None:
    try:
        return x509.load_pem_x509_certificate(text.encode())
    except ValueError:
        return None


def _is_same_key(first: x509.Certificate | None, second: x509.Certificate | None) -> bool:
    return first is not None and second is not None and first.public_key() == second.public_key()


def _is_newer(path: Path, installed: str) -> bool:
    own, there = _certificate(path.read_text()), _certificate(installed)
    return own is not None and (there is None or own.not_valid_after_utc > there.not_valid_after_utc)
