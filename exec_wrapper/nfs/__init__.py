"""A file service on the record store, which speaks NFS 3 and MOUNT 3."""
