"""Moving bulk data between domains and servers: snapshots of the service's state, and large results.

In: part digests from donors; parts read from a spool or sent by a peer; acknowledgements; the time.
Out: requests for parts; frames for a fresh domain or a state file; `Convicted` for a donor whose snapshot differs.
Owns: the vote on a snapshot, flow control, transfer deadlines, state exports and checkpoint digests.
Never: interprets a part, holds a whole snapshot in memory, or passes on a part that does not match the agreed digest.

A donor is a domain that sends a snapshot. A `point` is the snapshot position: the snapshot contains the effects of all
entries before it.
"""
