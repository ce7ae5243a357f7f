"""Takes a service's state out of a cell, keeps it, and prepares it for another cell.

In:     a running cell, the disks of a dead one, state files, and plain dumps.
Out:    state files, backups, and plain dumps.
Owns:   `export` from a running cell, `backups`, the proof that a file loads (`loading`), the conversion to and from
        dumps (`moving`, `nfs`), and `rescue` from disks. The format of a state file is in `records.state_files`.
        `starting` and `presence` keep a cell that has lost its state from starting empty.
Never:  runs inside a server's process, or parses the command line.
"""
