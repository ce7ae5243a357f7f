"""`spare bench recovery`: how long proactive recoveries take, and what clients notice of them.

In:     the hypervisor driver, the load, the size of the state, and the number of recoveries.
Out:    `report.json` and pictures: the duration of each phase, and throughput and latency before and during each
        recovery, compared with their targets.
Source: SPARE §4.5.
"""
