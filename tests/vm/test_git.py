"""The real git client uses the example `git` in a cell."""

import hashlib
import itertools
import os
import random
import subprocess
from pathlib import Path

import pytest

from images.catalog import Catalog
from replica_manager.services.site import open_site
from tests.vm.site_cell import address_of, require_undisturbed, site_cell
from tests.waiting import BOOT_TIMEOUT_S

pytestmark = [pytest.mark.vm, pytest.mark.long]


def git(*words: str | Path) -> str:
    settings = ["-c", "user.name=Test", "-c", "user.email=test@example.invalid", "-c", "gc.auto=0"]
    environment = {**os.environ, "GIT_CONFIG_GLOBAL": os.devnull}
    return subprocess.check_output(["git", *settings, *words], env=environment, text=True, timeout=BOOT_TIMEOUT_S)


def contents_that_make_gc_due(count: int) -> list[bytes]:
    """git estimates the number of loose objects from those whose id begins with 17, and collects above 27 of them."""
    contents = (b"%16d" % number for number in itertools.count())
    return list(
        itertools.islice((one for one in contents if hashlib.sha1(b"blob 16\0" + one).digest()[0] == 0x17), count)
    )


def test_clone_push_and_fetch_with_automatic_gc(directory: Path, catalog: Catalog, tmp_path: Path) -> None:
    site, writer, reader = open_site("git", catalog), tmp_path / "writer", tmp_path / "reader"
    with site_cell(directory, catalog, site) as cell:
        url = f"http://admin:{site.secret('admin_password')}@{address_of(cell)}/git/project.git"

        def push(files: dict[str, bytes]) -> None:
            for name, content in files.items():
                (writer / name).write_bytes(content)
            git("-C", writer, "add", ".")
            git("-C", writer, "commit", "--quiet", "--message", "More files")
            git("-C", writer, "push", "--quiet", url, "main")

        git("init", "--quiet", "--initial-branch=main", writer)
        push({f"large-{number}": random.Random(number).randbytes(10_000_000) for number in range(3)})
        git("clone", "--progress", url, reader)
        for number, contents in enumerate(zip(*[iter(contents_that_make_gc_due(200))] * 10, strict=True)):
            push({f"small-{number}-{index}": content for index, content in enumerate(contents)})
            git("-C", reader, "pull", "--quiet", "--ff-only")
        assert git("-C", reader, "rev-parse", "HEAD") == git("-C", writer, "rev-parse", "HEAD")
        git("-C", reader, "fsck")
        root = Path(f"/proc/{cell.domain_process('s0.g1').pid}/root")
        assert list(root.glob("srv/git/repositories/project.git/objects/pack/*.pack")), "gc must have run"
        require_undisturbed(cell)
