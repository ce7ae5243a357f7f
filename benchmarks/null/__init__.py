"""`spare bench null`: the cost of replication for a service that itself costs almost nothing.

In:     modes, durability settings, and the length and number of sessions.
Out:    `report.json`: throughput, latency, CPU time and syncs per request beside the unreplicated service,
        ratios with their targets, and the memory of the replica managers over many requests.
"""
