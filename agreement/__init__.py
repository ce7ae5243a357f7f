"""Agreement on a log of entries: Multi-Paxos for crashes and PBFT for Byzantine faults, as libraries without I/O.

In:     entries to order (opaque bytes), messages from other members, timer ticks, confirmations of durable writes.
Out:    one `Output` at a time: writes, messages, deliveries (a gap-free sequence of entries) and events.
Owns:   ballots, promises, votes, configurations, leader election, at-most-once delivery, the log.
Never:  uses a socket, file, clock, thread, logger or module-level randomness; interprets a payload.
Source: Lamport, "Paxos Made Simple" (2001); Lamport and Massa, "Cheap Paxos" (2004); SPARE §4.2.4.

`interface` is what a server of the mode `spare` uses, with the types in `changes`, `output`, `storage` and
`identifiers`. `progress` detects a log that was restored from an older copy. The protocol is in `paxos`:
`paxos.node.Node` is a server, and `paxos.witness.Witness` a witness.

The modes `pbft` and `rebft` use `pbft.replica.Replica`. It shares only `storage` and `errors` with Paxos, and its
package describes its own inputs and outputs.
"""
