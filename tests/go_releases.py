"""Builds a Go program with each supported release, whose compiler comes from Debian's backports."""

import hashlib
import os
import subprocess
import tempfile
from dataclasses import replace
from pathlib import Path

from images.apt_sources import proxy_options, sources_for
from images.layers import exclusive
from images.overlay import PROJECT_ROOT
from images.progress import open_progress

SUITES = {22: "bookworm-backports", 23: "bookworm-backports", 24: "trixie"}
SUITES |= dict.fromkeys((25, 26, 27), "trixie-backports")
"""By the minor number of the release."""
SITE = Path(__file__).with_name("go_site.go")
_CACHE = PROJECT_ROOT / "var" / "images" / ".test-bases"


def built(source: Path, minor: int, *options: str, cgo: bool = False) -> Path:
    """Return a cached, stripped program. `options` are for `go build`."""
    key = hashlib.sha256(repr((source.read_bytes(), options, cgo)).encode()).hexdigest()[:12]
    program, root = _CACHE / f"go1.{minor}-{key}", _CACHE / f"go1.{minor}"
    with exclusive(_CACHE / f"go1.{minor}.lock", open_progress("go", 1, lambda _: None), "the compiler"):
        if not root.exists():
            _unpack(minor, root)
        if not program.exists():
            variables = {"PATH": os.environ["PATH"], "GOCACHE": f"{root}/cache", "HOME": str(root)}
            variables |= {"GOTOOLCHAIN": "local", "GOPROXY": "off", "CGO_ENABLED": str(int(cgo))}
            command = [root / f"usr/lib/go-1.{minor}/bin/go", "build", "-ldflags=-s -w", *options]
            subprocess.run([*command, "-o", f"{program}.part", source], env=variables, cwd="/", check=True)
            Path(f"{program}.part").rename(program)
    return program


def _unpack(minor: int, root: Path) -> None:
    suite = SUITES[minor]
    source = replace(sources_for(suite.partition("-")[0])[0], suite=suite)
    with tempfile.TemporaryDirectory(dir=_CACHE) as work:
        Path(work, "sources.list").write_text(source.as_line() + "\n")
        lists = _CACHE / f"go1.{minor}.lists"
        (lists / "partial").mkdir(parents=True, exist_ok=True)
        settings = [f"Dir::Etc::SourceList={work}/sources.list", "Dir::Etc::SourceParts=-", f"Dir::Cache={work}"]
        settings += [f"Dir::State::Lists={lists}", "APT::Sandbox::User=root", "Acquire::Languages=none"]
        Path(work, "apt.conf").write_text("".join(f"{one};\n" for one in proxy_options()))
        apt = ["apt-get", "-qq", "-c", "apt.conf", *(f"-o{one}" for one in settings)]
        subprocess.run([*apt, "update"], cwd=work, check=True)
        subprocess.run([*apt, "download", f"golang-1.{minor}-go", f"golang-1.{minor}-src"], cwd=work, check=True)
        for package in Path(work).glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", package, f"{work}/root"], check=True)
        Path(work, "root").rename(root)
