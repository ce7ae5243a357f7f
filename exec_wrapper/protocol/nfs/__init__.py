"""The wire formats of NFS version 3, shared by the proxy's front and the file service in a domain.

Source: RFC 4506 (XDR), RFC 5531 (RPC) and RFC 1813 (NFS and MOUNT).
"""
