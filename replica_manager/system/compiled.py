"""Loads the compiled form of a server's hot modules, which `packaging/compile_server.py` builds.

The extension modules are in a directory of their own, where Python does not look. Only a process that calls `activate`
gets them. Every other program imports the source, so it can subclass and patch the classes as usual.

A build is used whole or not at all, and only with exactly the source that it was made from. That includes the modules
that the compiled ones import, because the compiler copies their constants and the layout of their tuples.
"""

import hashlib
import json
import os
import sys
from collections.abc import Iterable, Sequence
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

PURE_VARIABLE = "SPARE_PURE_PYTHON"
ROOT = Path(__file__).parents[2]
DIRECTORY = ROOT / "replica_manager" / "_compiled"
MANIFEST = DIRECTORY / "manifest.json"
LIBRARY = "spare__mypyc"
"""The extension module that has all the code. The others only refer to it."""


class Manifest(NamedTuple):
    """Describes a build."""

    modules: list[str]
    sources: list[str]
    """The files that the build depends on, relative to `ROOT`."""
    digest: str
    """Of `sources`."""
    recipe: str
    """Identifies the build script and the compiler's options."""


def read_manifest() -> Manifest:
    """Return the manifest of a build for which `build_objection` is empty."""
    return Manifest(**json.loads(MANIFEST.read_bytes()))


def digest_of(contents: Iterable[bytes]) -> str:
    """Return one digest for the contents of several files."""
    return hashlib.sha256(b"".join(hashlib.sha256(content).digest() for content in contents)).hexdigest()


def file_of(module: str) -> Path:
    """Return the file of a compiled module for this interpreter."""
    return DIRECTORY / f"{module}{EXTENSION_SUFFIXES[0]}"


def build_objection() -> str:
    """Return why there is no usable build; empty if there is one."""
    try:
        manifest = read_manifest()
        if not all(file_of(module).exists() for module in (LIBRARY, *manifest.modules)):
            return "the compiled modules are incomplete, or for another Python"
        is_current = manifest.digest == digest_of((ROOT / name).read_bytes() for name in manifest.sources)
    except (OSError, ValueError, TypeError) as error:
        return f"the compiled modules cannot be checked: {error}" if DIRECTORY.exists() else "nothing was compiled"
    return "" if is_current else "the source has changed since it was compiled"


def objection() -> str:
    """Return why a server that starts now would run as plain Python; empty if it would run compiled."""
    return f"{PURE_VARIABLE} is set" if is_pure_wanted() else build_objection()


def is_pure_wanted() -> bool:
    """Return whether the environment asks for plain Python."""
    return os.environ.get(PURE_VARIABLE, "") not in ("", "0")


def is_active() -> bool:
    """Return whether this process uses the compiled modules."""
    return LIBRARY in sys.modules


def activate() -> str:
    """Make later imports load the compiled modules. Return why they will not, or an empty string."""
    if is_active():
        return ""
    if reason := objection():
        return reason
    modules = frozenset(read_manifest().modules)
    if imported := modules.intersection(sys.modules):
        return f"{min(imported)} is already imported"  # compiled code would refuse instances of its classes
    spec = spec_from_file_location(LIBRARY, file_of(LIBRARY))
    assert spec is not None
    assert spec.loader is not None
    try:
        library = module_from_spec(spec)
        spec.loader.exec_module(library)
    except ImportError as error:
        return f"the compiled modules cannot be loaded: {error}"
    sys.modules[LIBRARY] = library
    sys.meta_path.insert(0, _Finder(modules))
    return ""


class _Finder:
    def __init__(self, modules: frozenset[str]) -> None:
        self._modules = modules

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        return spec_from_file_location(name, file_of(name)) if name in self._modules else None
