"""The log of a cell: the output of its domains and processes, and the events of its members.

In:     the files in `state_dir/log`.
Out:    entries for the host's journal; in a one-machine cell, for a file of bounded size.
Owns:   the form of an entry, the limits on output, and how far each file has been read.
Never:  runs in a member's process, so neither a flood of output nor a slow journal can delay a member.
"""
