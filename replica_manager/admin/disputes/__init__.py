"""Shows an operator what the replicas disagreed on.

In:     the request and the results of a disputed vote, which clients and faulty replicas may have chosen.
Out:    masked excerpts of where the results first differ.
Owns:   the decoding on each server's host (`evidence`, `sql_evidence`), the `collection` from all servers, and the
        comparison (`differences`).
Never:  decodes those bytes inside a server's process.
"""
