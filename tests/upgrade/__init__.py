"""This program against recorded older ones: their bytes, their orders, their disks, and a cell of both.

In:     `recorded/version-N/`, written by `record` and `record_release` at the last commit of version N.
Out:    that a cell can go over from version N to this one while it serves; that stored files and
        interfaces of each release still work.
Owns:   the recordings.
Never:  looks into the history of the repository: a shallow checkout has none.
Source: docs/internals/decisions.md, 0026.

Versions 2 to 6 are the releases 0.1.0 to 0.5.0. Version 1 has only the first two kinds of file, version 2 the first
four, version 3 the first six, version 4 the first seven, and version 5 the first ten:

- `program.tar.xz`: a cell of the previous release is upgraded while it serves, and older ones are refused;
- `messages.xz`, `orders.xz`: encodings and state digests are unchanged;
- `stored.tar.xz`: a stopped cell, state file, recording and approval still open;
- `interface.xz`: no key of the JSON output is gone;
- `byzantine.tar.xz`: stopped cells of `pbft` and `rebft` still open, with their keys, memberships and backups;
- `stores.tar.xz`: the journals and backups of each store load whole;
- `postgresql.tar.xz`, `outbox.tar.xz`, `repository.tar.xz`: a database, waiting mail and archived updates survive;
- `nfs.tar.xz`, `selective.tar.xz`: files, their handles and the rows of a record store survive;
- `pair-MODE.tar.xz`: a standby catches up, and takes over with every write;
- `container.tar.xz`: a container image's cell keeps its data, with a rebuilt image and the previous release's;
- `daemon.tar.xz`, `tpm-MODE.tar.xz`, `fabric.tar.xz`: a daemon, a cell with TPMs and a chain of blocks continue;
- `redo.tar.xz`: a record store that was killed has the rows of its redo file;
- `shown.xz`: what the manual of the previous release shows still exists, or has an upgrade step.

The previous release also has `locks.txt.xz`, the libraries with which its program runs.

The fixtures do not cover the meaning of values, attributes set only in `__init__`, JSON keys that appear only during
faults or operations, disks of virtual machines, or `pbft` and `rebft` with best-effort determinism.

To record a release, run `python -m tests.upgrade.record DIR` and, as root, `python -m tests.upgrade.record_release DIR`
in a clean checkout of it. Never record a version twice.
"""
