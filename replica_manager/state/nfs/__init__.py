"""Moves a directory tree into and out of the state of an NFS site.

In:     a directory tree; or a state file, or the rows that `rescue` has read from a disk.
Out:    a state file; or a directory tree.
Owns:   scratch databases beside the output, which keep the memory bounded for any number of files.
Never:  follows a symbolic link in a tree; trusts a state; shows an output before it is complete.
Source: not in the thesis.

`packing` turns a tree into rows, and `unpacking` turns rows into a tree. `moving` connects them to state files.
"""
