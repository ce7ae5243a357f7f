"""Decides from which hosts a deployment takes an attestation key; see `admin.pki.enrolments`.

| Host | Its key |
| --- | --- |
| of a server that is added, or replaced by `spare server replace` | is taken |
| of a bootstrap | is taken if there never was one. Otherwise it must be the same: a restore reinstalls no host |
| any other | is ignored |
"""

from pathlib import Path

from agreement.identifiers import MemberId
from agreement.pbft.membership import Enrolment
from replica_manager.admin.pki import enrolments
from replica_manager.config.key_files import mark_of
from replica_manager.config.signing_files import trusted_membership
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.facts import Survey
from replica_manager.deploy.hosts.safety import needs_bootstrap


def enrolments_to_install(survey: Survey, directory: Path) -> dict[int, Enrolment]:
    """Return them by server. The TPM of a running server is not read; a bootstrap plans again after it has stopped.

    Raises:
        ControlError: a TPM cannot be used, or is not the one that its host has had, or is also another server's.
    """
    found = _new_enrolments(survey, directory)
    enrolments.require_distinct(directory, (server.id for server in survey.config.server), found)
    return found


def _new_enrolments(survey: Survey, directory: Path) -> dict[int, Enrolment]:
    if needs_bootstrap(survey):
        found = {member.number: _shown(survey, member) for member in survey.members if not survey.of(member).is_active}
        known = enrolments.installed(directory, found)
        for server, shown in found.items():
            file, host = enrolments.installed_file(directory, server), survey.host_of(MemberId.server(server))
            anew = f"if {host} is freshly installed, run `rm -f {file} {mark_of(file)}`, and repeat the command"
            if server in known and shown.key != known[server].key:
                raise DeployError(f"{host} shows another TPM than server {server} has had", anew)
            if server not in known and mark_of(file).exists():
                message = f"{file} is missing, so the TPM of {host} cannot be checked"
                raise DeployError(message, f"put it back from a backup; or, {anew}")
        return found
    if survey.request.action not in ("deploy", "replace"):
        return {}
    unused = [member for member in survey.members if not (survey.of(member).is_active or survey.of(member).has_state)]
    new = [member for member in unused if member == survey.subject or _is_added(survey, member, directory)]
    return {member.number: _shown(survey, member) for member in new}


def _is_added(survey: Survey, member: MemberId, directory: Path) -> bool:
    """Any host can claim to be empty, and this workstation may have missed the epoch that added its server."""
    if member.number in trusted_membership(directory).weights:
        return False
    if (facts := survey.verdict.facts) is None:
        message = f"server {member.number} can be added only while the other servers run"
        raise DeployError(message, "deploy the cell without it first")
    return str(member.number) not in facts.weights


def _shown(survey: Survey, member: MemberId) -> Enrolment:
    """The quote needs no nonce, because the host is trusted at this moment."""
    found = survey.of(member)
    if found.tpm is None:
        message = f"the TPM of {survey.host_of(member)} cannot be used: {found.tpm_error}"
        raise DeployError(message, 'a host without a TPM 2.0 needs mode = "pbft" or "rebft"')
    return enrolments.enrolment_of(member.number, found.tpm, survey.config.byzantine.pcrs, b"")
