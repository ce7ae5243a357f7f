"""This program against recorded older ones: their bytes, their orders, their disks, and a cell of both.

In:     `recorded/version-N/`, written by `record` and `record_release` at the last commit of version N.
Out:    that a cell can go over from version N to this one while it serves; that stored files and
        interfaces of each release still work.
Owns:   the recordings.
Never:  looks into the history of the repository: a shallow checkout has none.
Source: docs/decisions.md, 0026.
"""
