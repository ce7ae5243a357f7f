"""Recovers a service's data from the files of a cell that cannot export it.

In:     the disks of domains, and the agreement logs of their servers, on this machine.
Out:    a dump in the formats of the service's own stores.
Owns:   the choice of the latest copy, and its comparison with the others.
Never:  modifies a disk or a log; needs a running server; applies an update to a live copy.
Source: not in the thesis.
"""
