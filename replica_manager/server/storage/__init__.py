"""The persistent state of a member: the agreement log, its marker files and checkpoints, and the audit log.

In:     batches of writes from agreement, checkpoints of the cell state, changes to audit, requests to record.
Out:    confirmation that a write is durable; at startup, the stored state or the reason why it cannot be used.
Owns:   the member's state directory, and the threads that write and sync the log.
Never:  lets a member resume from a log that may be incomplete, unless the operator accepts the loss.

The log is one key-value table in WAL mode, written by one thread with group commit. A batch is a single statement,
because each statement must win back the interpreter lock. Truncated rows are deleted a few per write: all servers
truncate at the same entry, so one large deletion would stop the cell. The lock is exclusive, so a running member's log
cannot be inspected.

Each record has a CRC-32 and a serial number, unless release 0.1.0 has stored it. The last number is also kept in
`agreement.db-tail`, because SQLite silently drops the end of a damaged write-ahead file. Witnesses track the other
members' progress too, because a restored server and a witness would form a majority. `--without` with `--accept-loss`
forks the history on purpose, so no other member may keep its log. See rules S4, S7 and S8.
"""
