"""Sets a container up and runs it under the generic adapter, in this process and without building an image."""

import ctypes
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from exec_wrapper.adapters import offline, supervisor
from exec_wrapper.adapters.container.preparation import prepare_tree
from exec_wrapper.adapters.http import first_start
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol.description import Barrier, Container, Description, Process, StoreSpec
from exec_wrapper.service_adapter import LANES_VARIABLE
from tests.containers.local_images import PYTHON, Files, base_layer, directory, write_archive
from tests.exec_wrapper.adapters.http.lanes import LANES, Site
from tests.needs import need

_CLONE_NEWNET = 0x40000000
ADDRESS = "tcp:127.0.0.1:80"
SERVER = "gunicorn --bind 0.0.0.0:80 main:application"
APPLICATION = """\
import os, random, sys, time, urllib.parse
from pathlib import Path

def meet(name, count):
    time.sleep(0.2)

def application(environ, start_response):
    now, _, later = urllib.parse.unquote(environ["QUERY_STRING"]).partition(" THEN ")
    try:
        reply = str(eval(now or "0")).encode()
    except OSError as error:
        reply = error.strerror.encode()
    start_response("200 OK", [("Content-Length", str(len(reply)))])
    yield reply
    eval(later or "0")
"""


@cache
def _unpacked(layer: Path, parent: Path) -> str:
    root = tempfile.mkdtemp(dir=parent)
    subprocess.run(["tar", "--numeric-owner", "-xf", layer, "-C", root], check=True)
    return root


class Box:
    """One container with a volume at /data, in a network namespace of its own."""

    def __init__(self, resources: ExitStack, shim_library: str, bases: Path) -> None:
        self._resources, self._shim_library, self._bases = resources, shim_library, bases
        self.place = Path(resources.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))  # Not below /dev.
        self.place.chmod(0o755)
        self.root = self.place / "root"

    def describe(
        self, script: str, files: Files | None = None, user: str = "root", packages: Sequence[str] = PYTHON, **more: Any
    ) -> Description:
        """Make the tree, with `script` as its entry point."""
        place, root = self.place, str(self.root)
        for name in ("root", "upper", "work", "secrets"):
            (place / name).mkdir()
        layers = f"lowerdir={_unpacked(base_layer(*packages), self._bases)},upperdir={place}/upper,workdir={place}/work"
        subprocess.run(["mount", "-t", "overlay", "-o", layers, "overlay", root], check=True)
        self._resources.callback(subprocess.run, ["umount", "--lazy", root], check=True)
        own: Files = {"app/main.py": APPLICATION, "entry": f"#!/bin/sh -e\n{script}\n", "data": directory(1000)}
        subprocess.run(["tar", "-xf", write_archive(place / "tar", {**own, **(files or {})}), "-C", root], check=True)
        shutil.copy(supervisor.path_beside(self._shim_library), place)
        description = Description(
            "box",
            ADDRESS,
            processes=[Process("app", ["/entry"], user, working_directory="/app", ready_address=ADDRESS, root=root)],
            environment={"PYTHONDONTWRITEBYTECODE": "1"},
            barrier=Barrier(),
            stores=[StoreSpec("files", "data", {"path": f"{root}/data"})],
            state_directory=f"{place}/state",
            run_directory=f"{place}/run",
            secrets_directory=f"{place}/secrets",
            shim_path=shutil.copy(self._shim_library, str(place)),
            read_prefixes=["GET /"],
            has_own_network=True,
            container=Container(root, user),
        )
        _enter_own_network(self._resources)
        return replace(description, **more)

    def start(self, description: Description) -> Site:
        return Site(self._resources.enter_context(closing(GenericAdapter(offline.set_up(prepare_tree(description))))))


@pytest.fixture
def box(shim_library: str, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Box]:
    need("mounts", "networks", "mmdebstrap")
    monkeypatch.setattr(first_start, "QUIET_S", 0.1)
    monkeypatch.setenv(LANES_VARIABLE, str(LANES))
    with ExitStack() as resources:
        yield Box(resources, shim_library, tmp_path_factory.getbasetemp())


def _enter_own_network(resources: ExitStack) -> None:
    libc, original = ctypes.CDLL(None), os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    resources.callback(os.close, original)
    assert libc.unshare(_CLONE_NEWNET) == 0
    resources.callback(libc.setns, original, _CLONE_NEWNET)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
