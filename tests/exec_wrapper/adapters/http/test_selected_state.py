"""Single files and excluded paths in the adapter: the build, lanes, stray changes, a full disk and older states."""

import subprocess
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from exec_wrapper.adapters import offline
from exec_wrapper.adapters.http.disk_guard import DiskGuard
from exec_wrapper.adapters.shim import Shim
from exec_wrapper.errors import UsageError
from exec_wrapper.protocol.description import Description, StoreSpec
from exec_wrapper.stores.files.selection import selections, shim_patterns, with_single_files
from tests.exec_wrapper.adapters.http.lanes import running

STATE = ["data/page", "data/logo", "data/uploads/a.log", "app/site.db", "app/site.db-journal"]
EXCLUDED = ["data/log/today", "data/a.log"]
FILES = [*STATE, *EXCLUDED, "app/site.db.py"]


def described(root: Path, exclude: tuple[str, ...] = ("/log", "/*.log")) -> Description:
    for name in FILES:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("text")
    stores = [
        StoreSpec("files", "data", {"path": f"{root}/data", "exclude": exclude}),
        StoreSpec("files", "db", {"path": f"{root}/app/site.db"}),
    ]
    places = {"state_directory": f"{root}/state", "run_directory": f"{root}/run", "scratch_directories": []}
    return with_single_files(Description("site", "", stores=stores, **places))


def test_what_the_image_has_decides_before_the_name(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "directory.db").mkdir()
    names = ["file", "missing.db", "directory.db", "example.org"]
    description = Description(
        "site", "", stores=[StoreSpec("files", one, {"path": f"{tmp_path}/{one}"}) for one in names]
    )
    assert [one.only for one in selections(with_single_files(description))] == ["file", "missing.db", "", ""]
    with pytest.raises(UsageError, match="directory of the system"):
        with_single_files(replace(description, state_directory=f"{tmp_path}/state"))


@pytest.mark.slow
def test_a_state_file_that_is_a_link_is_refused(tmp_path: Path, shim_library: str) -> None:
    description = replace(described(tmp_path), shim_path=shim_library)
    (tmp_path / "app/site.db").rename(tmp_path / "real.db")
    (tmp_path / "app/site.db").symlink_to("../real.db")
    with pytest.raises(UsageError, match=f"name its target, {tmp_path}/real.db"):
        offline.set_up(description)


@pytest.mark.slow
def test_only_a_write_to_state_is_stray(tmp_path: Path, shim_library: str) -> None:
    with closing(Shim(shim_library, tmp_path / "run", 0, shim_patterns(selections(described(tmp_path))))) as shim:
        for name in FILES:
            subprocess.run(["/bin/sh", "-c", f"echo >>{tmp_path / name}"], env=shim.preloaded({}), check=True)
            assert bool(shim.take_stray_writer()) == (name in STATE), name


def test_a_full_disk_costs_excluded_files_but_neither_state_nor_code(tmp_path: Path) -> None:
    guard = DiskGuard(described(tmp_path))
    described(tmp_path)
    guard.delete_scratch_files()
    assert [name for name in FILES if not (tmp_path / name).exists()] == EXCLUDED


@pytest.mark.slow
def test_a_migration_drops_newly_excluded_paths_and_names_them(tmp_path: Path, caplog) -> None:
    old, new = described(tmp_path / "old", exclude=()), described(tmp_path / "new")
    offline.snapshot_records(old, tmp_path / "snapshot")
    offline.set_state(new, tmp_path / "snapshot", 1)
    assert [line.rpartition("/new/")[2] for line in caplog.messages] == ["data/a.log", "data/log"]
    offline.dump(new, tmp_path / "dump")
    assert sorted(path.name for path in (tmp_path / "dump/data").iterdir()) == ["logo", "page", "uploads"]


@pytest.mark.long
@pytest.mark.netns
def test_a_read_may_write_to_excluded_paths_only(tmp_path: Path, shim_library: str) -> None:
    def write(name: str) -> str:
        return f"Path('{tmp_path}/{name}').write_text('new')"

    with running(shim_library, stores=described(tmp_path).stores) as site:
        assert not site.execute(f"kept.update(log=open('{tmp_path}/data/a.log', 'a'))").update
        for name in EXCLUDED:
            site.assert_reads_like_execute(write(name))
        for name in STATE:
            site.assert_is_prevented(write(name))
        assert site.execute(f"os.rename('{tmp_path}/data/log', '{tmp_path}/data/kept')").update
        site.assert_is_prevented(write("data/kept/other"))
