"""The store for a directory of files, including SQLite databases.

inotify reports which paths may have changed, and `mappings` adds the files whose writes it cannot report. Comparing
them with a shadow copy yields the update and its undo data. A changed file is compared in full, unless `written` can
prove which blocks have been written.

A path that may have changed is a *doubt*, with one of the levels in `watch`. The empty path is the whole directory.
"""

import logging
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple, NoReturn
from urllib.parse import quote

from exec_wrapper.protocol.image_interface import NOTES_LOGGER
from exec_wrapper.scrub.steps import Check, until_replaced
from exec_wrapper.stores.files.check import check_files
from exec_wrapper.stores.files.diff import Range, Version, changed_ranges, edits_between
from exec_wrapper.stores.files.edits import (
    DIRECTORY,
    FILE,
    NO_ENTRY,
    SYMLINK,
    UNSUPPORTED,
    Edit,
    Entry,
    decode_edit,
    decode_update,
    describe_edits,
    display,
    encode_edit,
    encode_update,
    parent_of,
)
from exec_wrapper.stores.files.mappings import MappedFiles, has_mapped_exclusion
from exec_wrapper.stores.files.selection import Exclusions, Selection
from exec_wrapper.stores.files.shadow import Shadow
from exec_wrapper.stores.files.sqlite_logs import (
    expire_caches,
    is_database,
    merge_log,
    plan_merge,
)
from exec_wrapper.stores.files.times import is_stamped, keeps_times, marked_ns, set_directory_time, set_modified
from exec_wrapper.stores.files.tree import INDEX_SUFFIX, WAL_SUFFIX, FileTree, content_edits
from exec_wrapper.stores.files.watch import CLOSED, CONTENT, FileWatch
from exec_wrapper.stores.files.written import TRACKED_BYTES_MIN, WriteLog, Writes, WrittenBlocks
from exec_wrapper.stores.journal import sync_directory
from exec_wrapper.stores.store import CannotResume, Change, StoreError, UndoneChange, UnsupportedChange

CHANGE_BYTES_MAX = 256 << 20
"""Limit on the content that one request may write, because it is held in memory. Above any limit on updates."""
_NO_CHANGE = Change(b"", b"")
_NAMED_PATHS_MAX = 10
_notes = logging.getLogger(NOTES_LOGGER)


def make_store(name: str, options: Mapping[str, Any], scratch: Path) -> "FileStore":
    """Return the store for the options of a `Selection`."""
    if "path" not in options:
        raise StoreError(f"store {name!r} needs the option `path`")
    selection, shadow = Selection(options), scratch / ("shadow-" + quote(name, ""))
    return FileStore(name, Path(selection.directory), shadow, selection.patterns, only=selection.only)


class _Difference(NamedTuple):
    """The paths at which the live tree differs from the shadow."""

    entries: dict[bytes, Entry]
    """The live entries."""
    ranges: dict[bytes, list[Range]]


class FileStore:
    """A `ClosableStore` over one directory. The directory's own mode, owner and time are not state."""

    def __init__(
        self,
        name: str,
        path: Path,
        shadow_directory: Path,
        exclude: Sequence[str] = (),
        change_bytes_max: int = CHANGE_BYTES_MAX,
        file_watches_max: int | None = None,
        only: str = "",
    ) -> None:
        """`shadow_directory` is outside `path`, and is deleted by `open` and `close`. See `FileWatch`, `Exclusions`."""
        self._file_watches_max = file_watches_max
        self.name = name
        self.exclusions = Exclusions(exclude, only)
        self.drops_excluded = False
        """Whether a snapshot's excluded paths are left out with a note to the operator, instead of being refused."""
        self.writer: tuple[int, int] | None = None
        """The user and group that get the paths which `load` adds to a directory of root."""
        self.write_log: WriteLog | None = None
        """The service's writes, from the next `open` on. Without it, they are found by comparing files in full."""
        self.request_time_us: Callable[[], int] | None = None
        """Without it, the time of a directory is unknown once its content has changed."""
        self._tree = FileTree(path, self.exclusions)
        self._mapped = MappedFiles(self._tree, lambda: self.write_log.mapping_count if self.write_log else 0)
        self._shadow_directory = shadow_directory
        self._change_bytes_max = change_bytes_max
        self._opened: tuple[FileWatch, Shadow, WrittenBlocks] | None = None
        self._doubts: dict[bytes, int] = {}
        """Events that were read during `apply` but not caused by it."""
        self._unsynced: set[bytes] = set()
        """The paths that may have changed since the last `flush`."""

    def open(self) -> None:
        """Copy the current content to the shadow, and start watching for changes."""
        with self._reporting():
            self._start_watching()
            self._unsynced = {b""}
            for path, entry in self._watch_tree():
                self._unsynced.add(path)
                is_file = entry.kind == FILE
                for edit in content_edits(path, entry, self._tree.open_file(path)) if is_file else [Edit(path, entry)]:
                    self._shadow.apply([edit])

    def leave(self) -> str:
        """See `ClosableStore`. The shadow stays on the disk."""
        self.flush()
        with self._reporting():
            digest = self._shadow.save()
        self._watch.close()
        self._opened = None
        return digest

    def take_up(self, note: str) -> None:
        """See `ClosableStore`. This compares the entries with the shadow, and leaves the content to `check_disk`."""
        with self._reporting():
            self._start_watching(note)
            count = 0
            for path, entry in self._watch_tree():
                count += 1
                if entry != self._shadow.entry(path):
                    raise CannotResume(f"{display(self._tree.absolute(path))} has changed since the disk was closed")
            if count != self._shadow.path_count:
                raise CannotResume(f"{self._tree.root} has lost a file since the disk was closed")

    def _start_watching(self, shadow_digest: str = "") -> None:
        self.close()
        root, shadow = self._tree.root.resolve(), self._shadow_directory.resolve()
        if root == shadow or root in shadow.parents or shadow in root.parents:
            raise StoreError(f"store {self.name!r}: {root} overlaps the wrapper's own directory {shadow}")
        self._tree.root.mkdir(parents=True, exist_ok=True)  # It may have been lost in a power failure.
        if not keeps_times(self._tree.root):
            raise StoreError(
                f"store {self.name!r}: the file system of {root} keeps only whole seconds, keeps no times after "
                "2038, or is mounted with strictatime; use another"
            )
        copies = Shadow(self._shadow_directory, shadow_digest)
        watch = FileWatch(self._tree, self._file_watches_max)
        self._opened = (watch, copies, WrittenBlocks(self._tree, watch, self.write_log, shadow))
        self._doubts = dict.fromkeys(self._mapped.read([b""]), CONTENT)
        self._watch.add(b"")
        self._merge_logs(self._tree.find_logs())

    def _watch_tree(self) -> Iterator[tuple[bytes, Entry]]:
        """Watch every path, and yield it with its entry."""
        for path, entry in self._tree.walk():
            if entry.kind == DIRECTORY:
                set_directory_time(self._tree.absolute(path))
            self._watch_path(path, entry)
            yield path, entry

    def close(self) -> None:
        """Remove the watches and the shadow."""
        if self._opened is not None:
            self._watch.close()
            self._shadow.delete()
            self._opened = None

    def capture(self) -> Change:
        """Return what has changed.

        Raises:
            UndoneChange: the change cannot be represented, and has been undone.
        """
        doubts = self._take_doubts()
        with self._reporting():
            set_directory_time(self._tree.absolute(b""), 0)  # It is no state, so a new replica could not show it.
            if not doubts:
                return _NO_CHANGE
            difference = self._compare(doubts)
            return self._accept(difference) if difference.entries else _NO_CHANGE

    def stamps_around(self, time_us: int) -> list[int]:
        """See `LatestStamps.around`. This ignores what has changed since the last capture."""
        return self._shadow.stamps.around(time_us)

    def set_times(self, times_us: Mapping[tuple[int, int, int], int]) -> None:
        """Set the modification times of files that have changed since the last capture, by device, inode and owner."""
        self._doubts = self._take_doubts()
        with self._reporting():
            for path in map(self._tree.absolute, self._read_entries(self._doubts)[0]):
                with suppress(FileNotFoundError):
                    status = os.lstat(path)
                    if (time_us := times_us.get((status.st_dev, status.st_ino, status.st_uid))) is not None:
                        set_modified(path, time_us * 1000)

    def stamp_mapped_writes(self, time_us: int) -> None:
        """Give this time to the files that have been written through a mapping since the last capture.

        The kernel gives them the real time, which is no stamp. If a mapping is older than the request, it does so
        only for a page that happens to have been written back. So the content decides for such a file, unless the
        request has given it another time.
        """
        mapped = self._mapped.paths
        self._doubts = self._take_doubts()
        mapped = mapped | self._mapped.paths
        with self._reporting():
            live, suspects = self._read_entries(self._doubts)
            for path in (path for path in suspects if live[path].kind == FILE):
                old, file, wanted_ns = self._shadow.entry(path), self._tree.absolute(path), time_us * 1000
                is_due = not is_stamped(os.lstat(file))
                has_new_time = not is_due and live[path].mtime_ns != old.mtime_ns
                if path in mapped and not has_new_time and (old.kind, old.size) == (FILE, live[path].size):
                    is_changed = bool(changed_ranges(self._shadow, self._tree, path, old.size))
                    is_due, wanted_ns = is_due or is_changed, wanted_ns if is_changed else old.mtime_ns
                if is_due:
                    set_modified(file, wanted_ns)

    def revert(self) -> None:
        """Undo what has changed since the last capture. Unlike `capture` and `apply`, this needs no free space."""
        with self._reporting():
            if not self._revert(self._compare(self._take_doubts())):
                raise StoreError(f"store {self.name!r} cannot be restored from its shadow")

    def apply(self, update: bytes) -> None:
        """Apply an update or undo data. Existing files keep their inodes, for processes that have them open."""
        edits = list(self._selected(decode_update(update)))
        sources = [edit.source for edit in edits if edit.source]
        if len(set(sources)) < len(sources) or any(self._shadow.entry(path).kind != FILE for path in sources):
            raise StoreError(f"store {self.name!r}: an update renames a file that does not exist")
        earlier = self._take_doubts()
        self._unsynced.update(edit.path for edit in edits)
        with self._reporting():
            for edit in edits:
                if edit.source:
                    self._restore(edit.path, edit.entry, edit.source)
                else:
                    self._announce(edit)
                    self._tree.write(edit)
                if edit.path in self._tree.logged:
                    expire_caches(self._tree, edit.path)
                self._watch_path(edit.path, edit.entry)
            self._shadow.apply(edits)
            for parent in {parent_of(edit.path) for edit in edits}:
                if self._shadow.entry(parent).kind == DIRECTORY:
                    set_directory_time(self._tree.absolute(parent))
        # The edits have caused events too. Keep only the doubts about other paths, and those from before.
        self._doubts = self._read_doubts()
        for edit in edits:
            self._doubts.pop(edit.path, None)
        _merge(self._doubts, earlier)

    def has_mapped_exclusion(self) -> bool:
        """Such a file may describe the state, as LMDB's `lock.mdb` names the last transaction."""
        return has_mapped_exclusion(self._tree)

    def flush(self) -> None:
        """Make everything that was captured, applied or loaded survive a power cut."""
        paths = self._unsynced.union(map(parent_of, self._unsynced))
        with self._reporting():
            self._tree.sync([path for path in paths if not path or self._shadow.entry(path).kind in (FILE, DIRECTORY)])
            if b"" in self._unsynced:
                sync_directory(self._tree.root.resolve().parent)
        self._unsynced.clear()

    def check_disk(self, directory: Path) -> Check:
        """See `CheckedStore`."""
        return until_replaced(lambda: self._opened, check_files(self._tree, self._shadow, self._is_uncaptured))

    def snapshot_records(self) -> Iterator[bytes]:
        """Yield a record for each directory, symbolic link and MiB of a file."""
        with self._reporting():
            yield from map(encode_edit, self._tree.read_edits())

    def take_state(self, records: Iterator[bytes]) -> None:
        """Replace the content. Excluded paths stay."""
        with self._replacing():
            self._tree.replace(self._selected(map(decode_edit, records)))

    def describe_update(self, update: bytes) -> list[tuple[str, bytes]]:
        """Return the written bytes and the metadata of each changed path."""
        return list(describe_edits(decode_update(update)))

    def describe_state(self, records: Iterator[bytes]) -> Iterator[tuple[str, bytes]]:
        """Yield the content and the metadata of each path."""
        return describe_edits(map(decode_edit, records))

    def dump(self, path: Path) -> None:
        """Copy the content to a directory that is empty or does not exist."""
        with self._reporting():
            path.mkdir(parents=True, exist_ok=True)
            if any(path.iterdir()):
                raise StoreError(f"store {self.name!r}: {path} is not empty; name a new directory")
            shutil.copymode(self._tree.root, path)
            FileTree(path, Exclusions(())).replace(self._tree.read_edits())

    def load(self, path: Path) -> None:
        """Replace the content by a copy of a directory.

        User ids differ between machines, so a path keeps the owner that it has in the store, and a new path gets the
        owner of its directory. Hard links become copies, and SQLite logs are merged into their databases.
        """
        source = FileTree(path, self._tree.exclusions, is_import=True)
        with self._reporting():
            for name, entry in source.walk():  # Refuse before anything is replaced.
                if entry.kind == UNSUPPORTED:
                    raise UndoneChange(source.describe_unsupported(name, entry))
            self._note_left_out([] if self.exclusions.only else source.find_excluded())
        with self._replacing():
            self._tree.replace(self._with_local_owners(source.read_edits()))
            for name, entry in source.walk():
                database = name.removesuffix(WAL_SUFFIX)
                has_log = entry.kind == FILE and database != name and self._tree.is_log(name)
                if has_log and is_database(self._tree, database) and not merge_log(self._tree, database):
                    raise StoreError(f"store {self.name!r}: the log of {display(database)} cannot be merged")

    # ── capturing ──

    def _take_doubts(self) -> dict[bytes, int]:
        """Return and forget the paths that may have changed, each with its level of doubt."""
        doubts, self._doubts = self._doubts, {}
        _merge(doubts, self._read_doubts())
        return doubts

    def _read_doubts(self) -> dict[bytes, int]:
        doubts = self._written.read_doubts()
        return {**doubts, **dict.fromkeys(self._mapped.read(doubts), CONTENT)}

    def _is_uncaptured(self, path: bytes) -> bool:
        """Return whether the service may have changed the content of a file since the last capture."""
        self._doubts = self._take_doubts()
        if self._doubts.get(path) == CLOSED and not is_database(self._tree, path):
            return True
        while path and self._doubts.get(path) != CONTENT:
            path = parent_of(path)
        return self._doubts.get(path) == CONTENT

    def _compare(self, doubts: Mapping[bytes, int]) -> _Difference:
        """Find out which of the doubts are real changes. This first merges SQLite's logs into their databases."""
        live, suspects = self._read_entries(doubts)
        # The logs of new directories are known only now. A log that was merged earlier reads as absent.
        logs = [path for path in (*doubts, *live) if path.endswith(WAL_SUFFIX)]
        logs += [database + WAL_SUFFIX for database in self._tree.logged if database in live]
        merged = self._merge_logs(sorted(set(logs)))
        if merged:
            self._doubts = self._take_doubts()  # Checks the merge's writes.
            live, suspects = self._read_entries({**doubts, **dict.fromkeys(merged, CONTENT)})
        for log in [path + WAL_SUFFIX for path, entry in live.items() if entry.kind == FILE]:
            if log not in live and self._shadow.entry(log).kind == FILE:  # A database beside it would make it a log.
                live[log] = self._tree.entry(log)
        self._unsynced.update(live)  # Even a path that looks unchanged may be a new file.
        difference = _Difference({}, {})
        for path, entry in live.items():
            old = self._shadow.entry(path)
            if entry.kind == old.kind == FILE and path in suspects:
                difference.ranges[path] = self._written.changed_ranges(self._shadow, path, min(old.size, entry.size))
            if entry != old or difference.ranges.get(path):
                difference.entries[path] = entry
        for path in self._stamp_directories(difference, live, doubts):
            difference.entries[path] = self._tree.entry(path)
            self._unsynced.add(path)
        return difference

    def _stamp_directories(
        self, difference: _Difference, live: Mapping[bytes, Entry], doubts: Iterable[bytes]
    ) -> list[bytes]:
        """Replace the times that the kernel has given to directories, and return those that have got a new one.

        Only the difference decides, because a temporary or excluded file may exist on one replica and not on another.
        """
        changed = set()
        for path, entry in difference.entries.items():
            if not entry.kind == self._shadow.entry(path).kind == DIRECTORY:
                changed |= {path, parent_of(path)}
        stamped = []
        for path in changed.union(live, map(parent_of, doubts)):
            old = self._shadow.entry(path)
            if live.get(path, old).kind != DIRECTORY:
                continue
            with suppress(FileNotFoundError):
                status = os.lstat(directory := self._tree.absolute(path))
                time_ns = marked_ns(status)
                is_set_by_service = time_ns == status.st_mtime_ns and time_ns not in (0, old.mtime_ns)
                if path in changed and not is_set_by_service:
                    # The service may have cached an earlier listing under the request's own time.
                    time_ns = (self.request_time_us() + 1) * 1000 if self.request_time_us else 0
                set_directory_time(directory, time_ns)
                if time_ns != old.mtime_ns or path in difference.entries:
                    stamped.append(path)
        return stamped

    def _merge_logs(self, logs: Iterable[bytes]) -> list[bytes]:
        """Merge the logs that SQLite has written into their databases; return the paths that this affects."""
        tree, affected = self._tree, []
        for log in logs:
            database = log.removesuffix(WAL_SUFFIX)
            index = database + INDEX_SUFFIX
            was_logged = database in tree.logged
            if was_logged and tree.is_empty(log):
                continue
            tree.logged.discard(database)
            # An index in the shadow is an ordinary file, for example one that a client has uploaded.
            is_live = tree.is_plain_file(log) and tree.is_plain_file(index) and self._shadow.entry(index) == NO_ENTRY
            is_live = (
                is_live and self._shadow.entry(log) == NO_ENTRY and tree.is_log(log) and is_database(tree, database)
            )
            if is_live:
                self._written.announce(database, plan_merge(tree, database))
                if merge_log(tree, database):
                    tree.logged.add(database)
            if was_logged or is_live:
                affected += [database, log, index]
        return [path for path in affected if not tree.exclusions.matches(path)]

    def _read_entries(self, doubts: Mapping[bytes, int]) -> tuple[dict[bytes, Entry], set[bytes]]:
        """Return the live entries of all paths that may have changed, and the paths whose content must be compared."""
        live: dict[bytes, Entry] = {}
        suspects: set[bytes] = set()
        for path in sorted(doubts):
            parent = parent_of(path)
            if path in live or (parent and live.get(parent, self._shadow.entry(parent)).kind != DIRECTORY):
                continue  # Already read with a directory that was created, moved or removed.
            entry = self._tree.entry(path) if path else Entry(DIRECTORY)
            if doubts[path] == CONTENT or entry.kind != self._shadow.entry(path).kind:
                suspects.update(self._read_subtree(path, entry, live))
            else:
                live[path] = entry
                # Skip SQLite's files. It opens them for writing even to read, and never writes through a mapping.
                if doubts[path] == CLOSED and entry.kind == FILE and not is_database(self._tree, path):
                    suspects.add(path)
        live.pop(b"", None)
        return live, suspects

    def _read_subtree(self, top: bytes, top_entry: Entry, live: dict[bytes, Entry]) -> list[bytes]:
        """Add to `live` every path from `top` down that exists or existed; return these paths."""
        live[top] = top_entry
        paths = [top]
        for path in paths:
            children = dict.fromkeys(self._shadow.children(path), NO_ENTRY)
            self._watch_path(path, live[path])
            if live[path].kind == DIRECTORY:
                children.update((child, self._tree.entry(child)) for child in self._tree.children(path))
            for child in children:
                self._written.forget(child)
            live.update(children)
            paths += children
        return paths

    def _accept(self, difference: _Difference) -> Change:
        """Turn a difference into an update and its undo data, and update the shadow. Refuse what is unsupported."""
        old = Version({path: self._shadow.entry(path) for path in difference.entries}, self._shadow)
        new = Version(difference.entries, self._tree)
        for path, entry in old.entries.items():
            if entry.kind == UNSUPPORTED:
                raise UnsupportedChange(self._tree.describe_unsupported(path, entry))
        for path, entry in sorted(new.entries.items()):
            if entry.kind == UNSUPPORTED:
                self._reject(difference, self._tree.describe_unsupported(path, entry))
        edits = edits_between(old, new, difference.ranges, self._change_bytes_max)
        if edits is None:
            largest = display(self._tree.absolute(max(sorted(new.entries), key=lambda path: new.entries[path].size)))
            self._reject(difference, f"one request wrote more than {self._change_bytes_max} bytes: {largest}")
        undo = edits_between(new, old, difference.ranges, self._change_bytes_max)
        self._shadow.apply(edits)
        return Change(encode_update(edits), None if undo is None else encode_update(undo))

    def _reject(self, difference: _Difference, reason: str) -> NoReturn:
        """Restore the changed paths from the shadow, and raise."""
        raise UndoneChange(reason) if self._revert(difference) else UnsupportedChange(reason)

    def _revert(self, difference: _Difference) -> bool:
        """Restore the changed paths from the shadow. Return whether the tree equals it afterwards."""
        for _ in range(2):  # The content of an unsupported directory is read only after the directory is restored.
            # Remove new files first, because restoring the others may need their space.
            for path, entry in difference.entries.items():
                is_log = entry.kind == UNSUPPORTED and path.endswith(WAL_SUFFIX) and self._tree.is_plain_file(path)
                if (entry.kind == FILE or is_log) and self._shadow.entry(path) == NO_ENTRY:
                    self._tree.write(Edit(path, NO_ENTRY))
            for path in sorted(difference.entries):
                parent = parent_of(path)
                if not parent or self._shadow.entry(parent).kind == DIRECTORY:
                    self._restore(path, self._shadow.entry(path), path)
            difference = self._compare({**self._take_doubts(), **dict.fromkeys(difference.entries, CONTENT)})
            if not difference.entries:
                return True
        return False

    def _restore(self, path: bytes, entry: Entry, source: bytes) -> None:
        """Create `path` again; a file gets the content that `source` has in the shadow."""
        is_file = entry.kind == FILE
        edits = content_edits(path, entry, self._shadow.open_file(source)) if is_file else [Edit(path, entry)]
        for index, edit in enumerate(edits):
            self._tree.write(edit, is_fresh=index == 0)

    # ── importing ──

    def _selected(self, edits: Iterable[Edit]) -> Iterator[Edit]:
        """Yield the edits that are not excluded. An image with other exclusions may have stored some that are.

        Those raise `StoreError`, unless `drops_excluded` allows leaving them out.
        """
        left_out = set()
        for edit in edits:
            if not self.exclusions.covers(edit.path):
                yield edit
            elif self.exclusions.only:
                raise StoreError(
                    f"the state has {display(edit.path)} in the directory "
                    f"{display(self._tree.absolute(self.exclusions.only))}, which is a single file in this image; "
                    "add a [[file]] below that path to make it a directory"
                )
            elif not self.drops_excluded:
                raise StoreError(
                    f"the state has {display(self._tree.absolute(edit.path))}, "
                    "which this image's state_exclude leaves out; to drop it, run "
                    "`spare service upgrade`, or `spare service migrate` for a state file"
                )
            elif not self.exclusions.covers(parent_of(edit.path)):
                left_out.add(edit.path)
        self._note_left_out(sorted(left_out))

    def _note_left_out(self, paths: Sequence[bytes]) -> None:
        for path in paths[:_NAMED_PATHS_MAX]:
            _notes.warning("left out because of state_exclude: %s", display(self._tree.absolute(path)))
        if len(paths) > _NAMED_PATHS_MAX:
            _notes.warning("left out because of state_exclude: %d more paths", len(paths) - _NAMED_PATHS_MAX)

    def _with_local_owners(self, edits: Iterable[Edit]) -> Iterator[Edit]:
        status = self._tree.root.stat()
        owners = {b"": (status.st_uid, status.st_gid)}
        owners.update((path, (entry.uid, entry.gid)) for path, entry in self._tree.walk() if entry.kind != UNSUPPORTED)
        for edit in edits:
            inherited = owners[parent_of(edit.path)]
            uid, gid = owners.setdefault(edit.path, self.writer if self.writer and not inherited[0] else inherited)
            yield edit._replace(entry=edit.entry._replace(uid=uid, gid=gid))

    # ── internals ──

    @property
    def _watch(self) -> FileWatch:
        assert self._opened is not None, "the store is not open"
        return self._opened[0]

    @property
    def _shadow(self) -> Shadow:
        assert self._opened is not None, "the store is not open"
        return self._opened[1]

    @property
    def _written(self) -> WrittenBlocks:
        assert self._opened is not None, "the store is not open"
        return self._opened[2]

    def _announce(self, edit: Edit) -> None:
        """Say what `FileTree.write` will do to a large file, so that it is not compared in full after an undo."""
        size = self._shadow.entry(edit.path).size
        if size >= TRACKED_BYTES_MIN:
            is_resized = max([size, *(offset + len(data) for offset, data in edit.extents)]) != edit.entry.size
            # The shadow gets the same bytes, so there is no range. The owner, the mode and the times are set.
            self._written.announce(edit.path, Writes([], len(edit.extents) + is_resized, 3))

    def _watch_path(self, path: bytes, entry: Entry) -> None:
        if entry.kind in (FILE, SYMLINK):
            self._watch.add_file(path)
            return
        self._watch.remove_file(path)
        if entry.kind == DIRECTORY:
            self._watch.add(path)

    @contextmanager
    def _replacing(self) -> Iterator[None]:
        """Stop capturing during the block, and start again from whatever content it leaves."""
        was_open = self._opened is not None
        self.close()
        try:
            with self._reporting():
                self._tree.root.mkdir(parents=True, exist_ok=True)
                yield
        finally:
            if was_open:
                self.open()

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            place = error.filename if isinstance(error.filename, (str, bytes)) else self._tree.root
            raise StoreError(f"store {self.name!r}: {display(os.fsencode(place))}: {error.strerror}") from error


def _merge(doubts: dict[bytes, int], more: Mapping[bytes, int]) -> None:
    for path, doubt in more.items():
        doubts[path] = max(doubt, doubts.get(path, 0))
