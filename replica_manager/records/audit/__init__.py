"""The format of the audit log: a per-member hash chain of commands and of role, membership and image changes.

In:     records to append; the bytes of an audit log, which may be damaged or tampered with.
Out:    `audit-N.log`, and `audit-N.head`, which names the newest durable record; the parsed chain and its breaks.
Owns:   the record format, its hash and the verification of one log (`chain`); the file writer (`file`).
Never:  rewrites or deletes a record.

`admin.audit` compares the logs of several servers. See docs/operate/keys.md#verify-the-audit-log.
"""
