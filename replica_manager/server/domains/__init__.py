"""The domains of one server: boots them, exchanges frames with their wrappers, and manages their disks.

In:     frames and power actions from the core, bytes from wrappers, hypervisor events.
Out:    validated frames for the core, reports of stopped domains, hypervisor calls.
Owns:   the wrapper links, the storage directories and the console files.
Never:  trusts a domain's bytes, or deletes a disk anywhere but in `set_aside`.
"""
