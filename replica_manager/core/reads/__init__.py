"""Unordered reads: requests that change nothing are answered without a log entry.

The *origin*, the server that holds the client's connection, sends a batch of reads to all servers, with the position
of the last entry that it has voted for. Every server has one active domain execute the reads exactly there, with writes
prevented, and sends its votes to the origin. If all votes are equal and the position is stable, the client gets the
reply. In any other case the origin orders the request, so fault handling needs to know nothing about reads.

`origin` decides between replying and ordering; `execution` is the part of every server.

Source: docs/internals/rules.md, R1 to R3.
"""
