"""Backups: a directory of state files, with a schedule and retention.

In:     a running cell, a directory, and the `[backup]` settings.
Out:    a new state file; the list of backups, each with the reasons to keep it.
Owns:   the names of backup files, the record of which ones have loaded, and the directory's lock.
Never:  deletes a file unless its name and header show a backup of this cell, and a newer one has just passed its
        checks; deletes the newest backup that is known to load.
"""
