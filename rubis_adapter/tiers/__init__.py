"""Runs the three tiers of the auction site as processes: web server, application server and database.

In:     directories, and the accounts that the tiers run as.
Out:    running processes that communicate over Unix sockets, and the paths of those sockets.
Owns:   command lines, generated configuration, start order, readiness checks, shutdown, and log excerpts for errors.
Never:  opens a TCP port; handles sequence numbers or updates; stores data outside the database's directory.
Source: SPARE §4.10.1.
"""
