"""Links between the members of a cell, over mutual TLS 1.3, and fencing of a silent server.

In:     messages to other members, bytes from the private network.
Out:    messages from authenticated members; link up, link down and refusal events.
Owns:   the peer port, one connection per pair of members, the send queues.
Never:  passes on a byte before the sender's certificate is verified; retransmits a lost frame.

From the wire up: `link` (TLS and frames), `connection`, `transport`, `codec`, `channel` (messages), `messaging`.
"""
