"""Other users of the build machine cannot read a password in apt's URLs."""

import os
import sys

import pytest

from images import bootstrap
from images.apt_sources import AptSource
from images.build import _work_directory
from images.progress import open_progress

pytestmark = [pytest.mark.slow, pytest.mark.needs("mounts", "setpriv")]
FAKE = f"""#!{sys.executable}
import os, sys
assert "hunter2" not in " ".join(sys.argv)
(proxies,) = (word.partition("=")[2] for word in sys.argv if word.startswith("--aptopt="))
assert "hunter2@proxy" in open(proxies).read() and "hunter2@mirror" in open(sys.argv[-1]).read()
open(sys.argv[-2], "w").write(oct(os.stat(os.environ["TMPDIR"]).st_mode & 0o777))
"""


@pytest.mark.parametrize("memory_mib", [0, 16])
def test_the_urls_are_only_in_files_of_a_private_directory(tmp_path, monkeypatch, memory_mib):
    (tmp_path / "mmdebstrap").write_text(FAKE)
    (tmp_path / "mmdebstrap").chmod(0o755)
    source = AptSource("http://me:hunter2@mirror.test", "bookworm", "main", None)
    monkeypatch.setattr(bootstrap, "sources_for", lambda _: (source,))
    monkeypatch.setattr(bootstrap, "proxy_options", lambda: ('Acquire::http::Proxy "http://me:hunter2@proxy.test";',))
    monkeypatch.setattr(bootstrap.Workshop, "environment", lambda _: {"PATH": f"{tmp_path}:{os.environ['PATH']}"})
    progress = open_progress("shop", 1, lambda _: None)
    with _work_directory(tmp_path, "shop") as directory, progress.step("kernel"):
        workshop = bootstrap.Workshop(directory, tmp_path / "log", 0, progress, memory_mib=memory_mib)
        bootstrap.bootstrap_kernel("bookworm", "linux", directory / "layer", workshop)
        assert directory.stat().st_mode & 0o077 == 0
        assert (directory / "layer").read_text() == "0o755"  # apt's own user reaches the trees
