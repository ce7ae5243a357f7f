"""A path that cannot be examined does not count as absent."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from replica_manager.system.path_checks import complete_glob, make_path_checks_strict, raise_unless_absent
from tests.listings import fail_listings

CHECKS = ("exists", "is_dir", "is_file", "is_socket", "is_symlink")


@pytest.fixture
def strict(monkeypatch):
    """Make the checks strict for one test, and return Python's own."""
    own = {name: getattr(Path, name) for name in (*CHECKS, "glob")}
    for name, check in own.items():
        monkeypatch.setattr(Path, name, check)
    make_path_checks_strict()
    return own


@pytest.mark.parametrize("name", CHECKS)
def test_what_can_be_examined_gets_pythons_answer(strict, tmp_path, name):
    (tmp_path / "file").touch()
    for link, target in (("link", "file"), ("dangling", "missing"), ("loop", "loop")):
        (tmp_path / link).symlink_to(target)
    for entry in (".", "file", "file/below", "link", "dangling", "loop", "missing", "a\0", "a" * 300):
        path = tmp_path / entry
        assert getattr(path, name)() == getattr(Path, name)(path) == strict[name](path), entry
        assert path.exists(follow_symlinks=False) == os.path.lexists(path), entry


@pytest.mark.parametrize("code", [errno.EACCES, errno.EIO, errno.ESTALE])
@pytest.mark.parametrize("name", CHECKS)
def test_an_error_is_raised(strict, monkeypatch, name, code):
    def fail(*_, **__):
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", fail)
        with pytest.raises(OSError, match=os.strerror(code)):
            getattr(Path("mark"), name)()


@pytest.mark.parametrize(
    "pattern",
    ["*", ".*", "[!.]*", "*/*", "*/k.pem", "a/*", "a/b", "**/*", "a/**/k.pem", "a/**", "*/", "a/../*", "dangling"],
)
def test_a_listing_finds_what_pythons_does(strict, tmp_path, pattern):
    (tmp_path / "a/b").mkdir(parents=True)
    for name in ("file", ".hidden", "a/k.pem", "a/b/k.pem", "a/b/K.PEM", "a/line\nbreak"):
        (tmp_path / name).touch()
    for link, target in (("link", "a"), ("a/up", ".."), ("dangling", "missing"), ("loop", "loop")):
        (tmp_path / link).symlink_to(target)
    assert any(tmp_path.glob(pattern))
    for top in (tmp_path / name for name in (".", "link", "file", "missing", "loop")):
        assert sorted(top.glob(pattern)) == sorted(strict["glob"](top, pattern)), top


@pytest.mark.parametrize("code", [errno.EMFILE, errno.EIO, errno.ESTALE])
def test_a_failed_listing_is_not_an_empty_one(strict, monkeypatch, tmp_path, code):
    (tmp_path / "a").mkdir()
    fail_listings(monkeypatch, tmp_path / "a", code)
    for listing in (tmp_path.glob("a/*"), tmp_path.rglob("*"), os.walk(tmp_path, onerror=raise_unless_absent)):
        with pytest.raises(OSError, match=os.strerror(code)):
            list(listing)


def test_only_a_complete_listing_fails_at_a_forbidden_directory(strict, monkeypatch, tmp_path):
    (tmp_path / "a").mkdir()
    fail_listings(monkeypatch, tmp_path / "a", errno.EACCES)
    assert list(tmp_path.rglob("*")) == [tmp_path / "a"]
    assert complete_glob(tmp_path / "missing", "*") == []
    with pytest.raises(PermissionError):
        complete_glob(tmp_path, "a/*")


@pytest.mark.slow
def test_a_command_does_not_take_an_unreachable_catalog_for_an_empty_one(tmp_path):
    (tmp_path / "locked/images").mkdir(parents=True)
    (tmp_path / "locked").chmod(0)
    without_override = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] if os.geteuid() == 0 else []
    command = [*without_override, sys.executable, "-m", "replica_manager", "image", "list", "-d"]
    result = subprocess.run([*command, tmp_path / "locked/images"], capture_output=True, text=True, check=False)
    (tmp_path / "locked").chmod(0o700)
    assert (result.returncode, result.stdout) == (1, "")
    assert "locked/images: Permission denied" in result.stderr
