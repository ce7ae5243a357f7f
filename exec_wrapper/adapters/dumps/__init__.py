"""Loads the SQL dumps of other installations into the database of a store.

In:     a dump as its maker wrote it, possibly compressed or in an archive.
Out:    statements, sent one by one over a connection of the service's account; notes, to this package's logger.
Owns:   which statements are left out or adapted, and when a dump counts as complete.
Never:  changes a byte inside a string, a function body or COPY data; runs a client program on the dump's text.

`sources` unpacks a file into lines. `mariadb_script` and `postgresql_script` split these into statements as the
database's own client would, and all rules match only the code of a statement, in which quoted text is blanked out.
`mariadb` and `postgresql` execute them, and `ending` detects a dump that was cut between two statements.

This package is also mounted into images of release 0.2.0 (see `old_images`), so it may import only what those have.
"""
