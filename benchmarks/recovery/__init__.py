"""`spare bench recovery`: how long proactive recoveries take, and how they affect clients.

In:     the hypervisor driver, the load, the size of the state, and the number of recoveries.
Out:    `report.json` and plots: the duration of each phase, and throughput and latency before and during each recovery,
        compared with their targets.
Source: SPARE §4.5.
"""
