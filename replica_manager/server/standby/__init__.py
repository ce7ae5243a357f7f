"""The applier, which a server of the default mode runs instead of its manager while its cell is a standby.

In:     a state file, and then segments of the primary's archive, through the control socket.
Out:    domain disks that hold the primary's state; at the promotion, a log from which the manager restarts the cell.
Owns:   the directory `applier` in the server's state.
Never:  opens a client port, runs a job, or talks to another member about the state.
Source: docs/internals/design/standby.md.
"""
