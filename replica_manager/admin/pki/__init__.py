"""The cell's two certificate authorities, one for members and one for operators.

In:     a key directory, the cell's name, and the members' addresses.
Out:    keys, certificates and revocations as PEM files that only their owner can read; `distribution` sends the
        certificates and revocations to running members.
Never:  sends an operator's, member's or authority's private key to another host, or deletes a revocation.

Operators have their own authority, so no host can create one. A revocation is a certificate signed by it, which members
verify with `ssl` alone. A moved member announces its own address, and nothing is relayed; revoking the old key keeps
the old host out.
"""
