"""Keeps the state of a one-machine cell that is replaced, until its last write is safe elsewhere.

Only an upgrade can show that: it exports the state in a pause that outlasts a crash. Any other command leaves the logs
and disks as `NAME.former-cell-TIME`, with one time for all. Only an operator deletes those.
Clean disks are not kept, because a cell rebuilds them.

While a new cell loads its state file, the former state is *hidden*, so that a failure can put it back.
Each log and disk gets `FORMER_PREFIX` before its name. The served marker is renamed last and put back first, so the
markers show how far an interrupted command has come:

| Served markers | Meaning | `settle` |
| --- | --- | --- |
| Only the usual one | The state was being renamed | Puts it back |
| Only the former one | The new cell has answered no client | Deletes that cell, and puts the former state back |
| Both | The new cell may have acknowledged writes | Keeps both states |
"""

import glob
import os
import re
import shutil
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import msgspec

from replica_manager.config.key_files import HANDOVERS, MEMBERSHIP
from replica_manager.config.paths import (
    BOOTSTRAP_MARK,
    FORMER_PREFIX,
    SERVED_MARK,
    CellPaths,
    unfinished_replacement,
    upgrade_record,
)
from replica_manager.config.schema import Config
from replica_manager.deploy.machine.down import discard, plan_fresh
from replica_manager.deploy.machine.network.cell_network import network_of
from replica_manager.deploy.machine.up import clear_leftovers, has_served
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.records.processes import Reporter
from replica_manager.server.domains.clean_disk_removal import delete_clean_disks
from replica_manager.server.storage.clean_stop import FORMER_CELL, LOG
from replica_manager.system.durable_files import remove_mark, replace_file, sync_directory
from replica_manager.system.path_checks import raise_unless_absent

_SIGNING_FILES = (MEMBERSHIP, HANDOVERS, "signing")
"""The entries of the key directory that a new `pbft` or `rebft` cell changes, and without which a log is unusable."""
_RETURNING = ".spare-returning"
"""The name of a kept state's served marker while `put_back` renames its files. The cell does not start meanwhile."""
_CONTENTS = ".spare-contents"
"""With the suffix of a kept state, this file lists its parts. It is written before the first of them is renamed."""


@contextmanager
def kept_until_replaced(config: Config, report: Reporter, *, is_saved: bool = False) -> Iterator[None]:
    """Hide the state of a stopped cell that has served. If the block succeeds, keep it, or delete it if `is_saved`."""
    _drop_clean_disks(config)
    shared_files = _shared_files(config)
    try:
        for path in reversed([*plan_fresh(config), *shared_files]):
            _rename(path, _hidden(path))
        for path in shared_files:
            _copy(_hidden(path), path)
        yield
    except BaseException:
        settle(config, report)
        raise
    if is_saved:
        _delete(reversed(_former_files(config)))
    else:
        _keep_hidden(config, report)


def keep_state(config: Config, report: Reporter) -> None:
    """Take the logs and disks of a stopped cell out of use, so that it can start without them."""
    _drop_clean_disks(config)
    paths, files = CellPaths.of(config), plan_fresh(config)
    # A killed start may have left this mark. With it, files without a served marker count as worthless.
    remove_mark(paths.state_dir / BOOTSTRAP_MARK)
    if not (suffix := _interrupted_suffix(paths, files)):
        suffix = _suffix(datetime.now(UTC))
        if files:
            _record_contents(config, suffix, [*files, *_shared_files(config)])
        for path in _shared_files(config):
            _copy(path, path.with_name(path.name + suffix))
    for path in files:
        _rename(path, path.with_name(path.name + suffix))
    report(_kept_text(suffix))


def _drop_clean_disks(config: Config) -> None:
    for server in config.server:
        delete_clean_disks(config, server.id)


def _interrupted_suffix(paths: CellPaths, files: Sequence[Path]) -> str:
    """Return the suffix of the newest kept state if it lacks all of `files`, because `keep_state` was interrupted."""
    marks = paths.state_dir.glob(f"{SERVED_MARK}.{FORMER_CELL}-*")
    suffix = max((mark.suffix for mark in marks), default="")
    return "" if not files or any(os.path.lexists(f"{path}{suffix}") for path in files) else suffix


def find_kept(config: Config, time: str) -> Sequence[Path]:
    """Return the files of the state that was kept at `time`, with its served marker last.

    Raises:
        ProcessError: there is no such state, or a part of it is gone.
    """
    paths, suffix = CellPaths.of(config), f".{FORMER_CELL}-{time}"
    servers = [paths.state("server", server.id) for server in config.server]
    storages = [Path(storage) for server in config.server for storage in server.storage]
    places = {paths.keys, *servers, *storages, *(paths.state("witness", witness.id) for witness in config.witness)}
    places |= {parent for place in places for parent in place.parents if parent.is_relative_to(paths.state_dir)}
    found = {path for place in places for path in place.glob(f"*{glob.escape(suffix)}")}
    found.discard(paths.state_dir / (_CONTENTS + suffix))
    marks = found & {paths.state_dir / (name + suffix) for name in (SERVED_MARK, _RETURNING)}
    names = {path.relative_to(paths.state_dir).parts[0] for path in found if path.is_relative_to(paths.state_dir)}
    has_server = not {name.partition(".")[0] for name in names}.isdisjoint(server.name for server in servers)
    if not any(has_server or mark.name.startswith(_RETURNING) for mark in marks):
        message = f"cell {config.cell.name} has no state that is kept as *{suffix}"
        raise ProcessError(message, "`spare disks list` shows the times")
    # After an interruption, some parts have their usual names.
    is_returning = any(mark.name.startswith(_RETURNING) for mark in marks) and not has_served(paths)
    is_split = is_returning or _interrupted_suffix(paths, plan_fresh(config)) == suffix
    _require_whole(config, time, [*found, *([*plan_fresh(config), *_shared_files(config)] if is_split else ())])
    return [*sorted(found - marks), *marks]


def _require_whole(config: Config, time: str, found: Iterable[Path]) -> None:
    suffix = f".{FORMER_CELL}-{time}"
    file = Path(config.cell.state_dir, _CONTENTS + suffix)
    try:
        missing = sorted(Counter(msgspec.json.decode(file.read_bytes(), type=list[str])) - _parts(found, suffix))
    except FileNotFoundError, msgspec.DecodeError:
        missing = [_CONTENTS]
    if missing:
        raise ProcessError(
            f"the state of {time} is incomplete: it lacks {', '.join(missing)}",
            "use the cell file of that time, and mount its disks; if the files were deleted, restore a backup, "
            "or rescue the data with `spare service dump --disk`",
        )


def _record_contents(config: Config, suffix: str, files: Iterable[Path]) -> None:
    if not (file := Path(config.cell.state_dir, _CONTENTS + suffix)).exists():
        replace_file(file, msgspec.json.encode(sorted(_parts(files, suffix).elements())))


def _parts(files: Iterable[Path], suffix: str) -> Counter[str]:
    """Return the usual names of these files, and of the logs and disks in them. The cell may move, so no paths."""
    parts = Counter[str]()
    for path in files:
        parts[name := _original(path).name.removesuffix(suffix)] += 1
        on_error = partial(_raise_outside_disks, path)
        for top, directories, names in () if _is_disk(name) else os.walk(path, onerror=on_error):
            inner = [entry for entry in (*directories, *names) if entry == LOG or _is_disk(entry)]
            parts.update(str(Path(name, Path(top).relative_to(path), entry)) for entry in inner)
            directories[:] = set(directories) - set(inner)
    del parts[SERVED_MARK]
    return parts


def _raise_outside_disks(top: Path, error: OSError) -> None:
    """A directory that cannot be listed may hold a part, unless it is in `lost+found` or in a renamed disk."""
    names = Path(error.filename).relative_to(top.parent).parts
    if not any(re.search(r"s\d+\.g\d+\.", name) or name == "lost+found" for name in names):
        raise_unless_absent(error)


def _is_disk(name: str) -> bool:
    return bool(re.fullmatch(r"s\d+\.g\d+(\.qcow2)?", name))


def require_none_returning(config: Config, *, except_time: str = "") -> None:
    """Raise `ProcessError` if `put_back` was interrupted. Any other change of the state would split the kept one."""
    for mark in Path(config.cell.state_dir).glob(f"{_RETURNING}.{FORMER_CELL}-*"):
        if (time := mark.name.rpartition("-")[2]) != except_time:
            message = f"the state of {time} is only partly back, because a command was interrupted"
            raise ProcessError(message, f"repeat `spare disks put-back {time}` first")


def put_back(config: Config, time: str, report: Reporter) -> None:
    """Keep the state of a stopped cell, and use the one that was kept at `time`. Can be repeated if interrupted."""
    paths, suffix = CellPaths.of(config), f".{FORMER_CELL}-{time}"
    *_, mark = find_kept(config, time)
    returning = paths.state_dir / (_RETURNING + suffix)
    if mark != returning or has_served(paths):
        keep_state(config, report)
        _delete(_shared_files(config))
        _rename(mark, returning)
    *files, _ = find_kept(config, time)  # `keep_state` may have added to them
    for path in files:
        _rename(path, path.with_name(path.name.removesuffix(suffix)))
    _rename(returning, paths.state_dir / SERVED_MARK)
    remove_mark(paths.state_dir / (_CONTENTS + suffix))


def _keep_hidden(config: Config, report: Reporter) -> None:
    """Give the hidden files their lasting names. The marker has the time, so an interrupted run is continued."""
    former = _former_files(config)
    suffix = _suffix(datetime.fromtimestamp(former[0].stat().st_ctime, UTC))
    _record_contents(config, suffix, former)
    for path in reversed(former):
        _rename(path, path.with_name(_original(path).name + suffix))
    report(_kept_text(suffix))


def _suffix(moment: datetime) -> str:
    return f".{FORMER_CELL}-{moment:%Y%m%dT%H%M%S%f}"


def _kept_text(suffix: str) -> str:
    return f"the former logs and disks are kept as *{suffix} until you delete them; see `spare disks list`"


def has_state(config: Config) -> bool:
    """Return whether the cell has served, even if an interrupted replacement has left its state hidden."""
    paths = CellPaths.of(config)
    return has_served(paths) or _hidden(paths.state_dir / SERVED_MARK).exists()


def hidden_state(config: Config) -> Sequence[Path]:
    """Return the logs and disks that an unfinished replacement has hidden."""
    try:
        return plan_fresh(config, FORMER_PREFIX) if config.cell.kind == "one-machine" else ()
    except ProcessError:
        return ()  # The disk of `state_dir` has failed, which must not prevent a rescue from the other disks.


def require_settled(config: Config, *, except_time: str = "") -> None:
    """Raise `ProcessError` if a search for the cell's disks would miss hidden ones, or those not yet put back."""
    require_none_returning(config, except_time=except_time)
    if hidden_state(config):
        raise unfinished_replacement(config)


def settle(config: Config, report: Reporter) -> None:
    """Recover from a failed or interrupted replacement, as in the table above. The caller holds the cell's lock."""
    paths, former = CellPaths.of(config), _former_files(config)
    if not former:
        return
    if _hidden(paths.state_dir / SERVED_MARK) in former:
        if not has_served(paths):
            # The new cell may answer its first client until it is stopped, so read the marker again afterwards.
            clear_leftovers(config, network_of(config), report)
        if has_served(paths):
            report("the new state is in use")
            _keep_hidden(config, report)
            return
        _delete([*plan_fresh(config), *_shared_files(config)])
    for path in former:
        if _original(path).exists():  # for example, a server was started by hand in the meantime
            raise ProcessError(
                f"an interrupted restore, import or upgrade has left {path}, but {_original(path)} exists too",
                "with the cell stopped, move the one that you do not want to another directory, and try again",
            )
        _rename(path, _original(path))
    report("the state was not replaced; `spare deploy` with the former cell file starts the former state")


def _former_files(config: Config) -> Sequence[Path]:
    """Return the hidden files, with the served marker first."""
    return [*plan_fresh(config, FORMER_PREFIX), *_shared_files(config, FORMER_PREFIX)]


def _shared_files(config: Config, prefix: str = "") -> Sequence[Path]:
    """Return the files that the new cell begins with and may change: signing keys, and those of an upgrade."""
    paths = CellPaths.of(config)
    files = [paths.keys / name for name in _SIGNING_FILES]
    files += [upgrade_record(config), *(paths.pause_mark(server.id) for server in config.server)]
    return [path for file in files if (path := file.with_name(prefix + file.name)).exists()]


def _hidden(path: Path) -> Path:
    return path.with_name(FORMER_PREFIX + path.name)


def _original(path: Path) -> Path:
    return path.with_name(path.name.removeprefix(FORMER_PREFIX))


def _delete(paths: Iterable[Path]) -> None:
    for path in paths:
        discard([path])
        sync_directory(path.parent)


def _rename(path: Path, target: Path) -> None:
    path.rename(target)
    sync_directory(target.parent)


def _copy(path: Path, target: Path) -> None:
    """Copy a file or a directory durably."""
    if path.is_dir():
        target.mkdir(0o700)
        sync_directory(target.parent)
        for entry in path.iterdir():
            _copy(entry, target / entry.name)
    else:
        replace_file(target, path.read_bytes())
    shutil.copymode(path, target)
