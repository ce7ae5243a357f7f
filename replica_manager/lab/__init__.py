"""Runs a whole cell on one machine, for development, tests and demonstrations.

In:    a configuration with `kind = "one-machine"`, and commands such as `spare cell up` and `spare cell down`.
Out:   one detached process per member, a supervisor that restarts them, and their networks, keys and disks.
Owns:  the cell's process records, network namespaces and mounts, and the lock on its `state_dir`.
Never: runs inside a server or witness, or deletes the directories of another cell.
"""
