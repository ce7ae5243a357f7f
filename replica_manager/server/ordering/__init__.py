"""The I/O around agreement: connects a pure agreement node to the clock, the log and the network.

In:     entries and membership changes to order, agreement messages from other members.
Out:    entries in the agreed order and agreement events for the core; messages; log writes.
Owns:   the node, its timer, and the record of how far each peer's log has advanced.
Never:  decides the order or the membership.

`member_driver` fixes the order of work: persist, send, deliver, set the timer. Only `paxos` knows the protocol.
"""
