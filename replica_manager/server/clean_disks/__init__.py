"""The I/O of a server's clean disks: their files, the stable updates that they lack, their updater and their clones.

`core.clean_disks` decides what is done. See docs/internals/rules/clean-disks.md.
"""
