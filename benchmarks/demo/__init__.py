"""`spare demo`: serves a web site from a one-machine cell to emulated users, with a lie and a recovery.

In:     the site, the number of users, and the driver; `drivers` finds the best one that this machine offers.
Out:    `report.json` and `summary.txt`: requests, the drill, and the state digest and CPU time of each domain.
Never:  replaces a driver that the user has named; needs privileges or an image for RUBiS in child processes.

The demo exits with 1 if a request failed, states differ, or a vote was disputed outside a drill. On a busy machine, it
extends the RUBiS session to at most 30 minutes. With `--service`, it names the file with the `admin` password.
"""
