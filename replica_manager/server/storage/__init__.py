"""The persistent state of a member: the agreement log, its marker files and checkpoints, and the audit log.

In:     batches of writes from agreement, checkpoints of the cell state, changes to audit, requests to record.
Out:    confirmation that a write is durable; at startup, the stored state or the reason why it cannot be used.
Owns:   the member's state directory, and the threads that write and sync the log.
Never:  lets a member resume from a log that may be incomplete, unless the operator accepts the loss.
"""
