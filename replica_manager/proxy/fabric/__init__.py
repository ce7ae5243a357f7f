"""The part of the proxy that serves Hyperledger Fabric's clients and peers: `spare proxy --fabric-listen`.

In:     the gRPC streams `Broadcast` and `Deliver`, over TLS.
Out:    requests to the cell; blocks that enough organizations have signed.
Owns:   one organization's signing key, and the record of what it has signed and accepted in each channel.
Never:  signs a block that it has not read by a vote, or two blocks with one number.
Source: Sousa, "Byzantine State Machine Replication for the Masses", §6.2; docs/internals/design/fabric.md.
"""
