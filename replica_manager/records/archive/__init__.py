"""The archive of stable updates, from which a restore reaches any point after a backup.

In:     the stable updates in sequence order.
Out:    the bytes of a segment; the records of a segment.
Owns:   the format of segments, which is the same on a server's disk, on the way to the archiver and in the repository.
"""
