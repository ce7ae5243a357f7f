"""`spare bench faults`: how long clients wait when a domain or a server fails.

In:     the hypervisor driver, the services, the faults, and the values of `U_max`.
Out:    `report.json` and plots: fault-handling latency, throughput after a crash, time without service, and the time to
        pause and resume a domain, compared with their targets.
Source: SPARE §4.11.5.
"""
