"""`spare demo`: serves a web site from a one-machine cell to emulated users, with a lie and a recovery.

In:     the site, the hypervisor driver, and the number of users.
Out:    `report.json` and `summary.txt`: requests, the drill, and the state digest and CPU time of each domain.
Never:  needs an optional Python package on the host; the site's own dependencies are in its image.

The demo exits with 1 if a request failed, states differ, or a vote was disputed outside a drill. On a busy machine, it
extends the RUBiS session to at most 30 minutes. With `--service`, it names the file with the `admin` password.
"""
