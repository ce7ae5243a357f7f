"""`spare chaos FILE`: injects faults on a schedule into a one-machine cell under load, and checks the outcome.

In:     a schedule (TOML): the cell, the load, the seed, and steps of one or more simultaneous faults.
Out:    `report.json`: each fault with the events that prove it took effect, lost and duplicated writes, correct domains
        that were declared faulty, and throughput.
Owns:   the timing of the faults, their evidence, and the verdict. `runner` and `outcome` also serve `byzantine`.
Never:  decides itself which domain is faulty. It reads the servers' events and the databases on the domains' disks.

To write a schedule, start from a file in `schedules/`; `schedule` documents the keys, and `fault_kinds` lists the
faults. A run passes only if no request fails, no write is lost or duplicated, no correct domain is declared faulty, all
states are equal, and an event proves each fault. A step may have at most `f` faults, and the next one waits for full
redundancy. Chaos runs do not support containers.
"""
