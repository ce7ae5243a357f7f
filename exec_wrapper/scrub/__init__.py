"""Checks what a domain has on its disk against that disk's own checksums and copies.

In:     the manager's pings, each of which allows one short step.
Out:    a `ScrubReport` for each ping.
Owns:   the pace (`steps`), reads that bypass the page cache (`disk`), and the page formats of the databases.
Never:  changes the state, compares replicas, or quotes content.
Source: docs/internals/design/disk-checks.md.
"""
