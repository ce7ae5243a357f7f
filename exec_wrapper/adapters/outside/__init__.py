"""Mail and HTTP calls of a service, which leave the cell only through the gateway and only after a vote.

`messages`, `ledger`, `execution`, `outbox` and `records` decide, and do no I/O. Their rules are G1 to G11 in
docs/protocol.md.
"""
