"""The cell's certificate authority, which issues the certificates for mutual TLS between members.

In:     a key directory, the cell's name, and the members' addresses.
Out:    private keys and certificates as PEM files that only their owner can read.
Never:  copies a key to another host, or revokes a certificate.
"""
