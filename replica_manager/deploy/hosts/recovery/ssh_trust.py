"""What the workstation's OpenSSH trusts for a host. A turn sends the new keys to any machine that it accepts.

Source: ssh_config(5), and the format of `known_hosts` in sshd(8).
"""

import os
import subprocess
from itertools import combinations

from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.interface import Options

LIMIT_S = 60
_ACCEPTS = "SSH may accept a key that `known_hosts` lacks, so another machine could get the new keys"
_EXPOSES = "SSH may give an intruder there a way to the workstation or the other hosts"
_SAFE_VALUES: dict[str, tuple[tuple[str, ...], str]] = {
    "StrictHostKeyChecking": (("true", "ask"), _ACCEPTS),  # With `BatchMode`, SSH refuses instead of asking.
    "VerifyHostKeyDNS": (("false", "ask"), _ACCEPTS),
    "KnownHostsCommand": ((), _ACCEPTS),
    "NoHostAuthenticationForLocalhost": (("no",), _ACCEPTS),
    "GSSAPIKeyExchange": (("no",), _ACCEPTS),
    "ForwardAgent": (("no",), _EXPOSES),
    "ForwardX11": (("no",), _EXPOSES),
    "RemoteForward": ((), _EXPOSES),
    "GSSAPIDelegateCredentials": (("no",), _EXPOSES),
}
"""As `ssh -G` prints them, and the danger of any other. It leaves out a setting that is not set or not supported."""


def require_safe_settings(host: Host, options: Options) -> None:
    """Refuse settings with which one intruder could undo every turn. Raises `DeployError`."""
    settings = _settings(host, options)
    for name, (safe, danger) in _SAFE_VALUES.items():
        if settings.get(name.lower()) not in (None, *safe):
            hint = f"remove `{name}` for the cell's hosts from the SSH configuration"
            raise DeployError(f"{name} is set for {host.name}: {danger}", hint)


def exposures(host: Host, options: Options) -> list[str]:
    """Return a warning for each setting that lets one untrusted host reach the others. Raises `DeployError`."""
    settings = _settings(host, options)
    return [
        f"warning: {name} is set for {host.name}: {danger}"
        for name, (safe, danger) in _SAFE_VALUES.items()
        if danger == _EXPOSES and settings.get(name.lower()) not in (None, *safe)
    ]


def known_keys(host: Host, options: Options) -> set[str]:
    """Return the host's keys in all `known_hosts` files, of which SSH accepts any. Raises `DeployError`.

    A certificate authority counts as a key, because it vouches for the host's former keys too.
    """
    settings = _settings(host, options)
    name, port = settings["hostname"], settings["port"]
    # With another port, SSH falls back to the entries without one.
    names = [settings["hostkeyalias"]] if "hostkeyalias" in settings else [name, f"[{name}]:{port}"]
    # `ssh -G` does not quote a path that has a space.
    parts = f"{settings['userknownhostsfile']} {settings['globalknownhostsfile']}".split(" ")
    files = [" ".join(parts[start:end]) for start, end in combinations(range(len(parts) + 1), 2)]
    entries = [
        words if words[0].startswith("@") else ["", *words]
        for file in filter(os.path.isfile, map(os.path.expanduser, files))
        for one in names
        for words in map(str.split, _run("ssh-keygen", "-q", "-F", one, "-f", file).stdout.splitlines())
        if len(words) > 2
    ]
    return {entry[3] for entry in entries} - {entry[3] for entry in entries if entry[0] == "@revoked"}


def _settings(host: Host, options: Options) -> dict[str, str]:
    file, user = options.ssh_config, options.ssh_user or host.user
    done = _run("ssh", "-GT", *(("-F", str(file)) if file else ()), *(("-l", user) if user else ()), "--", host.name)
    if done.returncode:
        raise DeployError(f"the SSH configuration for {host.name} cannot be read: {done.stderr.strip()}")
    return dict(line.partition(" ")[::2] for line in done.stdout.splitlines())


def _run(*command: str) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(command, input="", capture_output=True, errors="replace", timeout=LIMIT_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise DeployError(f"{command[0]} cannot be run: {error}", "check the package openssh-client") from error
