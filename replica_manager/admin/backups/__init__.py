"""Backups: a directory of verified state files, with a schedule and retention.

In:     a running cell, a directory, and the `[backup]` settings.
Out:    a new state file; the list of backups, each with the reasons to keep it.
Owns:   the names of backup files, and the directory's lock.
Never:  deletes a file unless its name and header show a backup of this cell, and a newer one was just verified.
"""
