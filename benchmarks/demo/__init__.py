"""`spare demo`: serves a web site from a one-machine cell to emulated users, with a lie and a recovery.

In:     the site, the hypervisor driver, and the number of users.
Out:    `report.json` and `summary.txt`: requests, the drill, and the state digest and CPU time of each domain.
Never:  needs an optional Python package on the host; the site's own dependencies are in its image.
"""
