"""A seeded check of everything that an operator does to the state of a cell, or of a primary and its standby.

`steps` draws commands and mishaps in any order. `rules` takes them, and compares the outcome with the checker's own
`record`. It works on `real` cells of processes, through the command line, and on `simulated` ones.

O1  The last copy of an acknowledged write is given up only with a flag that names that loss. If a hint has advised the
    flag, its message must have named a loss too.
O2  What a command or the status says about who serves, what is copied and what is lost agrees with the record.
O3  A refused command changes nothing.
O4  A planned switch leaves one cell serving.
O5  A cell that has had a state never starts empty without being told to.
O6  A stopped cell starts and a standby catches up, unless a cell has crashed or has lost members or files.
O7  A command ends, unless it says what it waits for and the record agrees.

`episodes` draws the life of a single cell instead. Its directory is copied or moved, its cell file is edited, its keys
are deleted, its audit logs are rotated, and a server is lost during a command. `custody` has the rules that need files:

O8  A state that is replaced stays on the disks, or is saved elsewhere, up to its last acknowledged write.
O9  Success means that the work is complete: each server is renewed or runs the new image, a dump has each write, a
    built image is intact, and a state that is put back is whole.
O10 A cell keeps its files in one place, and a copy of it changes none of them. Once a move or an edit is undone, the
    cell starts and has every write.
O11 A cell does not start without a file on which its trust rests, and the loss of one such file replaces no other.
O12 An order that has been carried out is in an audit log.

Some real seeds begin with the steps in `repository`, which need restic:

R1  A restore gives exactly the recorded state at its target, or refuses with a message.
R2  If `spare backup --verify` passes, a machine that has never seen the repository can restore this cell.
R3  When a fault has ended, or after damage, at most two backups make the cell's state restorable again.
R4  Without a fault, every point since the last backup can be restored.
R5  Every command ends.

    python -m tests.restores --seeds 10000   # new simulated seeds
    python -m tests.restores --minutes 30    # new seeds on real cells
    python -m tests.restores --minutes 30 --mode spare --clean-disks
    python -m tests.restores --seed N        # one seed on real cells
"""
