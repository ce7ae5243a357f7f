"""Replacing domains with fresh ones: repair, proactive recovery and image roll-out. Also decides on deleting disks.

In: snapshot digests and parts; effects of entries about snapshots, recoveries and roll-outs; the time.
Out: entries (`RepairPoint`, `DomainReady`, `RecoveryBegun`, `Switch`, `ProveImage`, ...); domains to boot; parts to
     read; frames that load a snapshot into a domain.
Owns: this server's fresh domain; its steps in a recovery or roll-out; the rule for deleting a disk (`deletion`).
Never: interprets a snapshot part, holds a whole snapshot in memory, or changes a role (only agreed entries do).

Source: SPARE §4.5.
"""
