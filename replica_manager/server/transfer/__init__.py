"""The I/O of state transfers: snapshots for repair and recovery, export, import and checkpoints.

In:     snapshot parts from domains and peers, the core's boot requests, state files, operator commands.
Out:    parts for the core and for peers, booted domains, exported state files.
Owns:   the spool of snapshot parts, and the state file that is being written.
Never:  decides which snapshot is correct; the core votes on that.
"""
