"""The description while it is being converted, and the account of the keys that it does not use."""

import posixpath
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, get_args

import msgspec

from images.containers.sources import parse_source
from images.errors import RecipeInvalid
from replica_manager.services.compose.forms import Service, command_of, is_true, script_index, split_words, unknown_key
from replica_manager.services.compose.limits import require_small
from replica_manager.services.compose.notes import Notes, Refusal
from replica_manager.services.compose.passwords import Passwords
from replica_manager.services.compose.project import Project
from replica_manager.services.compose.variables import interpolate


def _by_key(reasons: dict[str, str]) -> dict[str, str]:
    """Turn a table from each reason to its blank-separated keys into one from each key to its reason."""
    return {key: reason for reason, keys in reasons.items() for key in keys.split()}


_DROPPED: Final = _by_key(
    {
        "the cell starts, watches and stops its processes": """restart depends_on init healthcheck stop_signal
            stop_grace_period deploy scale""",
        "a domain has no network": """ports expose networks network_mode dns dns_opt dns_search domainname extra_hosts
            external_links mac_address""",
        "limits and isolation apply to the whole domain": """blkio_config cap_add cap_drop cgroup cgroup_parent cpus
            cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares cpuset group_add ipc
            isolation mem_limit mem_reservation mem_swappiness memswap_limit oom_kill_disable oom_score_adj pid
            pids_limit read_only runtime security_opt shm_size storage_opt sysctls ulimits userns_mode uts""",
        "only Docker uses this": """annotations attach develop labels label_file logging platform pull_policy
            pull_refresh_after stdin_open tty""",
        "the cell has its own server": "build user working_dir secrets configs tmpfs volumes_from",
    }
)
_REFUSED: Final = _by_key(
    {
        "a domain cannot use the host or its devices; remove the key if the service runs without that": """privileged
            devices device_cgroup_rules gpus use_api_socket credential_spec models provider""",
        "a cell runs no hooks; remove the key, and add a [[step]] to service.toml": "pre_start post_start pre_stop",
    }
)
_ALWAYS_USED: Final = (
    "image",
    "environment",
    "command",
    "entrypoint",
    "volumes",
    "links",
    "hostname",
    "container_name",
)


@dataclass(frozen=True, slots=True)
class Draft:
    """What the parts of the conversion read and fill in."""

    project: Project
    application: str
    site: str
    """The directory of the new site."""
    notes: Notes
    passwords: Passwords
    description: dict[str, Any]
    environment: dict[str, str]
    """The variables of the application and its jobs, still with their passwords."""
    writers: list[str] = field(default_factory=list)
    """The services that must stop before the data is copied."""
    copies: dict[str, str] = field(default_factory=dict)
    """The paths that may have existing files, each with a service that mounts it."""
    imports: list[str] = field(default_factory=list)
    """The options with which `spare service import` brings in existing data."""
    daemons: dict[str, dict[str, str]] = field(default_factory=dict)
    """The services that become a `[[daemon]]`, each with its variables."""
    used: set[tuple[str, str]] = field(default_factory=set)
    """What is converted already: (service, key) for a key, and (path, source) for a secret or a config."""

    def take(self, name: str, key: str, default: Any = None) -> Any:
        """Return a key of a service, which then counts as converted."""
        self.used.add((name, key))
        return self.project.services[name].get(key, default)

    def append(self, key: str, value: Any) -> None:
        if value not in self.description.setdefault(key, []):
            self.description[key].append(value)

    def relative(self, path: str) -> str:
        """Return a path as the description names it. A site within or beside the project can move with it."""
        around = posixpath.dirname(self.project.directory)
        return posixpath.relpath(path, self.site) if posixpath.commonpath([path, self.site, around]) == around else path

    def image_source(self) -> str:
        """Return the application's `image`. If that names a file, its path is as in `relative`."""
        image: str = self.project.services[self.application]["image"]
        try:
            source = parse_source(image, Path(self.project.directory))
        except RecipeInvalid as error:
            raise Refusal(f"{error} {error.hint}") from None
        if source.path is None:
            return image
        return source.name.replace(str(source.path), self.relative(str(source.path)))

    def report_unused(self, name: str) -> None:
        """Report each key of a service that was not taken as dropped, or refuse it."""
        dropped: dict[str, list[str]] = {}
        for key, value in self.project.services[name].items():
            if key in _ALWAYS_USED or (name, key) in self.used:
                continue
            is_off = not value or (key in ("privileged", "use_api_socket") and not is_true(value))
            if key in _DROPPED or (key in _REFUSED and is_off):
                dropped.setdefault(_DROPPED.get(key, "it has no effect"), []).append(key)
            else:
                known = [*_ALWAYS_USED, *_DROPPED, *_REFUSED, "env_file", "extends", "profiles"]
                self.notes.add("refused", name, key, _REFUSED.get(key) or unknown_key(key, known))
        for reason, keys in dropped.items():
            self.notes.add("dropped", name, ", ".join(keys), reason)


def program_name(service: str) -> str:
    """Return the name of a service as a worker or a daemon."""
    return re.sub("[^a-z0-9]+", "-", service.lower()).strip("-")[:40]


def checked(value: str, kind: Any, subject: str = "it") -> str:
    """Return `value` if it has a type of `images.services.schema`."""
    try:
        return str(msgspec.convert(value, kind))
    except msgspec.ValidationError:
        raise Refusal(f"{subject} must have {get_args(kind)[1].description}; change it") from None


def simple_commands(service: Service) -> list[list[str]]:
    """Return the service's command or, if that is a shell script, its commands. Use them only to recognize programs."""
    words = command_of(service)
    if (index := script_index(words)) is None:
        return [words]
    commands = []
    try:
        script = interpolate(words[index], service["environment"], lambda *_: None).replace("\\\n", "")
        require_small("command", script)
        rest = re.sub(r"(?m)^[^\S\n]*#.*", "", script).replace("\n", ";")
        while rest:
            command, rest = split_words(rest.lstrip(";&|<>"))
            commands += [command] if command else []
    except Refusal:
        return [words]  # The script is too involved to recognize anything in it.
    return commands


def option_values(words: list[str], *names: str) -> list[str]:
    """Return the values of an option, in the forms `-o VALUE`, `-oVALUE` and `--option=VALUE`."""
    values = []
    for word, following in zip(words, [*words[1:], ""], strict=False):
        if word in names:
            values.append(following)
        elif word.partition("=")[0] in names:
            values.append(word.partition("=")[2])
        elif word[:2] in names:
            values.append(word[2:])
    return values
