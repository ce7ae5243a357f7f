"""The cell's two certificate authorities, one for members and one for operators.

In:     a key directory, the cell's name, and the members' addresses.
Out:    keys, certificates and revocations as PEM files that only their owner can read; `distribution` sends the
        certificates and revocations to running members.
Never:  sends an operator's, member's or authority's private key to another host, or deletes a revocation.
"""
