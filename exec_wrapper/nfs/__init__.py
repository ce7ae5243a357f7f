"""A file service on the record store, which speaks NFS 3 and MOUNT 3.

In:     RPC calls, as the proxy's front has signed them.
Out:    RPC replies.
Owns:   the rows of a file system (docs/internals/formats/nfs-rows.md).
Never:  keeps state outside the rows, reads a clock, or visits all blocks of a file or all entries of a directory.
Source: RFC 1813; Castro and Liskov, "Practical Byzantine Fault Tolerance and Proactive Recovery" (BFS).
"""

from exec_wrapper.nfs.adapter import create_adapter

__all__ = ["create_adapter"]
