"""`spare bench agreement`: compares SPARE's agreement stage with etcd and PySyncObj.

`spare bench etcd` uses the same sessions to compare a whole cell of the key-value service with etcd.

In:     session durations, payload sizes, and numbers of requests in flight.
Out:    `report.json`, a table and plots: throughput, latency, CPU time and syncs per request, and ratios with
        confidence intervals.
Owns:   the members that it starts (three per system, on loopback), their directories, and the clients.
Never:  reports a write as synced if a power failure could lose it; compares samples that were not taken back to back.
Source: the manual of etcd 3.4 (`--unsafe-no-fsync` is from 3.5) and the source code of PySyncObj 0.3.

Each system is a replicated log with three members that tolerates one crash. The leader acknowledges a request when it
is agreed and, with durability `sync`, on the disks of a quorum. The differences are listed in `systems` and in every
report: etcd also stores the value in its key-value store, PySyncObj neither encrypts nor syncs, and SPARE's third
member is a witness that votes only while a server is silent.

`plan`, `etcd_messages` and `rows` do no I/O.
"""
