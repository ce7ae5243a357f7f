"""A server's clean disks, on a copy of which a fresh domain starts instead of loading a snapshot.

In: the sizes of snapshots and updates; the ends of the shell's jobs; what happens to clones; the time.
Out: jobs for the shell; the snapshot for a rebuild; the clean disk for a fresh domain.
Owns: which clean disks exist and may be used; when each is updated, rebuilt or discarded.
Never: lets anything but a voted snapshot and stable updates reach a clean disk.

Source: docs/internals/rules/clean-disks.md.
"""
