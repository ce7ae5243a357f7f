"""Decides whether this server accepts a client request, and routes the outcome back to the waiting connection.

In:     requests from the listeners; delivered entries and stable replies.
Out:    entries to propose; replies and refusals.
Owns:   the limits on waiting work (`gate`), the waiting connections (`admission`), the queue of large requests
        (`gate`), and the last reply of each client (`admission`).
Never:  decides whether a request is a duplicate. The replicated client table (`cell.client_table`) does.
"""
