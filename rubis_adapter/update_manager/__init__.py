"""The update manager, which sits between the application and the database and reports each request's changes.

In:     the statements that the application executes; the request's agreed sequence number.
Out:    one update per modifying request, sent to the adapter over a socket: the changed rows as read back from the
        database.
Owns:   the uniform representation of rows, the capture of statements, and advancing the cursor in the request's
        transaction.
Never:  reports a value that it did not read back; allows a statement whose effect it cannot capture; reports a change
        that was rolled back.
Source: SPARE §4.6.2, §4.10.2.
"""
