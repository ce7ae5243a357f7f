"""Finds the Debian mirrors and keys for images: those of this machine's apt, or else Debian's public ones.

It queries apt instead of parsing its configuration, so every syntax for sources, proxies and mirror lists works.
"""

import os
import re
import subprocess
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from images.errors import BuildFailed, BuildToolMissing

_FIELDS: Final = "$(REPO_URI)|$(RELEASE)|$(COMPONENT)|$(ORIGIN)|$(SOURCESENTRY)"
_COMPONENT: Final = "main"
DEBIAN_RELEASES: Final = ("bookworm", "trixie")
"""The releases that are supported, both in images and on the build machine."""
DEBIAN_KEYRING: Final = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
_SIGNED_BY: Final = re.compile(r"signed-by\s*[:=]\s*(/[^\s\],]+)", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class AptSource:
    """One index that apt is configured to fetch."""

    uri: str
    suite: str
    component: str
    keyring: Path | None
    """The key that apt accepts for this source; `None` means any key that apt trusts."""

    def as_line(self) -> str:
        """Return the source in the one-line format of sources.list(5)."""
        options = f"[signed-by={self.keyring}] " if self.keyring is not None else ""
        return f"deb {options}{self.uri} {self.suite} {self.component}"


def sources_for(release: str) -> tuple[AptSource, ...]:
    """Return the sources of a Debian release such as `bookworm`, including its updates and security updates.

    If apt is not configured for that release, the mirrors of the configured release are used. If it has no Debian
    source at all, as on Ubuntu, Debian's public mirror is used.

    Raises:
        BuildToolMissing: apt is not installed, or Debian's keys are needed and not installed.
        BuildFailed: apt cannot read its configuration.
    """
    query = ("apt-get", "indextargets", "--format", _FIELDS, "Identifier: Packages")
    if targets := _ask(*query):
        configured = parse_index_targets(targets)
    else:  # Before the first `apt-get update`, only its key shows the vendor of a source.
        configured = filter(_accepts_debian_keys, parse_index_targets(_ask(*query, "--no-release-info")))
    return select_sources(configured, release) or public_sources(release, DEBIAN_KEYRING)


def public_sources(release: str, keyring: Path) -> tuple[AptSource, ...]:
    """Return the sources of `release` that mmdebstrap uses by default, to be verified with `keyring`.

    Raises:
        BuildToolMissing: `keyring` or mmdebstrap does not exist.
    """
    if not keyring.is_file():
        raise BuildToolMissing(
            f"Debian's packages cannot be verified, because {keyring} is missing.",
            "Run: apt-get install debian-archive-keyring",
        )
    with tempfile.TemporaryDirectory() as root:
        # With these options, mmdebstrap only writes apt's configuration. It needs neither root nor a network.
        options = ("--mode=chrootless", "--variant=extract", "--skip=check/chrootless,update,cleanup")
        _ask("mmdebstrap", *options, release, root)
        entries = [line.split() for line in Path(root, "etc/apt/sources.list").read_text().splitlines()]
    return tuple(AptSource(uri, suite, component, keyring) for *_, uri, suite, component in entries)


def select_sources(configured: Iterable[AptSource], release: str) -> tuple[AptSource, ...]:
    """Return the `configured` sources of `release`. If there are none, derive them from another release's mirrors."""
    candidates = [source for source in configured if _base_suite(source.suite) in DEBIAN_RELEASES]
    found = tuple(source for source in candidates if _base_suite(source.suite) == release)
    if found or not candidates:
        return found
    own = _base_suite(candidates[0].suite)
    same_mirrors = (source for source in candidates if _base_suite(source.suite) == own)
    return tuple(replace(source, suite=source.suite.replace(own, release)) for source in same_mirrors)


def parse_index_targets(text: str) -> Iterable[AptSource]:
    """Parse the output of `apt-get indextargets` in the format `_FIELDS`, and keep only Debian's own sources.

    apt lists an index once per architecture; the duplicates are removed.
    """
    seen = set()
    for line in text.splitlines():
        uri, suite, component, origin, entry = line.split("|")
        # apt leaves the placeholder unexpanded until it has fetched the index.
        if component != _COMPONENT or origin not in ("Debian", "", "$(ORIGIN)"):
            continue
        source = AptSource(uri, suite, component, _keyring_of(entry))
        if source not in seen:
            seen.add(source)
            yield source


def proxy_options() -> tuple[str, ...]:
    """Return the proxy settings of this machine's apt, as lines of apt.conf(5)."""
    # Only the proxy settings: the rest of the configuration is specific to this machine.
    text = _ask("apt-config", "dump", "Acquire::http::Proxy", "Acquire::https::Proxy")
    return tuple(line for line in text.splitlines() if re.match(r'Acquire::https?::Proxy\S* ".+";', line))


def _accepts_debian_keys(source: AptSource) -> bool:
    return source.keyring is None or source.keyring.name.startswith("debian-archive-")


def _base_suite(suite: str) -> str:
    return re.sub(r"[-/](updates|security)$", "", suite)


def _keyring_of(sources_entry: str) -> Path | None:
    """Return the first key file of a source. `sources_entry` is apt's `FILE:NUMBER`, which counts lines or stanzas."""
    file, _, number = sources_entry.rpartition(":")
    path = Path(file)
    if not path.is_file():
        return None
    text = path.read_text(encoding="utf-8", errors="replace")
    if path.suffix == ".sources":
        entries = re.split(r"\n\n\s*", re.sub(r"(?m)^#.*\n?", "", text).strip())
    else:
        entries = [line.partition("#")[0] for line in text.split("\n")]
    match = _SIGNED_BY.search(entries[int(number) - 1])
    return Path(match[1]) if match else None


def _ask(*command: str) -> str:
    environment = {**os.environ, "LC_ALL": "C"}
    try:
        result = subprocess.run(command, capture_output=True, text=True, check=True, env=environment, timeout=60)
    except FileNotFoundError as error:
        raise BuildToolMissing(f"{command[0]} is missing.", "Use Debian or Ubuntu, with mmdebstrap.") from error
    except subprocess.CalledProcessError as error:
        raise BuildFailed(f"{command[0]} failed: {error.stderr.strip()}", "Check /etc/apt.") from error
    return result.stdout
