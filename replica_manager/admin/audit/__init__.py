"""Reads the servers' audit logs for `spare history`.

In:     the audit logs and head files on this machine; `records.audit` defines their format.
Out:    the list of changes and domain generations; damage within a log, and contradictions between logs.
Never:  writes to an audit log.
"""
