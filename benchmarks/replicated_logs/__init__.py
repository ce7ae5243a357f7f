"""`spare bench agreement`: the agreement stage alone beside what one would install instead.

In:     durations, payload sizes, numbers of outstanding requests.
Out:    `report.json`, a table, figures: throughput, latency, CPU and syncs per request, and ratios with intervals.
Owns:   the members that it starts (three processes per system, on loopback), their directories, the clients.
Never:  calls something synced that a power cut could take; compares samples that were not taken side by side.
Source: the manuals of etcd 3.4 (`--unsafe-no-fsync` is of 3.5) and the source of PySyncObj 0.3.

Every system is a replicated log of three members of which one may crash, and acknowledges a request when the member
that leads has it agreed and, with durability `sync`, durable at a quorum.  What differs is in `systems` and in every
report: etcd also puts the value into its key-value store, PySyncObj encrypts nothing and cannot sync, and of SPARE's
three members the witness only votes while a server is silent.

Pure: `plan`, `etcd_messages`, `member_protocol`, `rows`.
"""
