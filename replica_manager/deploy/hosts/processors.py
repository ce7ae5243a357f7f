"""Keeps a host out of a cell if its domains would see another processor than the others. Pure."""

from replica_manager.admin.byzantine.verdict import ERROR_LENGTH_MAX
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.facts import Survey
from replica_manager.system.processor import differences, visible_features


def compare_processors(survey: Survey) -> list[str]:
    """Return a note if the servers' processors differ. A cell that has such hosts already must stay operable.

    Raises:
        DeployError: a new host brings a further kind of processor.
    """
    hypervisor, names = survey.config.hypervisor, sorted({server.host for server in survey.config.server})
    seen = {name: visible_features(hypervisor.driver, survey.hosts[name].cpu_info) for name in names}
    features = {name: found for name, found in seen.items() if found}
    if not (found := differences(*features.values())):
        return []
    named = ", ".join(filter(str.isidentifier, found))[:ERROR_LENGTH_MAX]  # A host may lie.
    text = (
        f"the processors of {', '.join(features)} differ in {named}; "
        "correct replicas disagree if their results depend on that"
    )
    kinds = {one for name, one in features.items() if not _is_new(survey, name)}
    if len(set(features.values())) > max(len(kinds), 1) and not hypervisor.mixed_processors:
        hosts = "of one vendor" if hypervisor.driver == "libvirt" else "with equal processors"
        hint = f"use hosts {hosts}, or set `mixed_processors = true` in [hypervisor]"
        raise DeployError(text, f"{hint}; see docs/reference/hosts.md#processors")
    return [text]


def _is_new(survey: Survey, name: str) -> bool:
    """A host that is reinstalled in its turn is not new, and a witness's host that takes over a server is."""
    if survey.subject is not None and survey.request.action in ("renew", "replace"):
        return survey.request.action == "replace" and survey.host_of(survey.subject) == name
    return not survey.hosts[name].cell_text
