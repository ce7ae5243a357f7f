"""Whether a server answers its clients, and how many faults its cell tolerates at this moment.  Pure.

In:     the manager's core, the agreement node, and which members each member hears.
Out:    one `Health`, which `/healthz`, `/metrics`, `spare status` and the alarms all show.
Never:  changes what the cell does.
"""
