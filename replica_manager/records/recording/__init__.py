"""Recordings of a cell's stable requests, which can be replayed elsewhere to compare the results.

In:     stable requests in sequence order, with their replies and updates; the state digests of checkpoints.
Out:    the bytes of a recording; the entries of a recording on disk.
Owns:   the format and its reader. Each server's recorder writes one file into `[service] record`.
"""
