"""A directory of files as a store, including the SQLite databases in it.

In:     the paths that inotify reports (`watch`); the shim's log of writes (`written`); the edits of other replicas.
Out:    updates, undo data and snapshots, all as lists of `edits`.
Owns:   the `shadow` copy, against which `diff` finds changes and `check` finds damage.
Never:  follows a symbolic link in the directory (`tree`).
"""
