"""Checked requests: SQL and NFS requests whose sender the manager has authenticated (N1 to N4)."""
