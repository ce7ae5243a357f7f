"""A seeded check of backups and restores, with real cells of processes and real restic.

It keeps its own record of every acknowledged write, and uses only the commands, so it also runs on release 0.3.0.

R1  A restore gives exactly the recorded state at its target, or refuses with a message.
R2  If `spare backup --verify` passes, a machine that has never seen the repository can restore this cell.
R3  When a fault has ended, or after damage, at most two backups make the cell's state restorable again.
R4  Without a fault, every point since the last backup can be restored.
R5  Every command ends.

    python -m tests.restores --minutes 30    # new seeds
    python -m tests.restores --seed N        # one seed
"""
