"""Loads the SQL dumps of other installations into the database of a store.

In:     a dump as its maker wrote it, possibly compressed or in an archive.
Out:    statements, sent one by one over a connection of the service's account; notes for the operator.
Owns:   which statements are left out or adapted, and when a dump counts as complete.
Never:  changes a byte inside a string, a function body or COPY data; runs a client program on the dump's text.

`sources` unpacks a file into lines. The `dump_script` of each database splits these into statements as its own client
would, and all rules match only the code of a statement, in which quoted text is blanked out. The database's `dump`
executes them, and `ending` detects a dump that was cut between two statements.
"""
