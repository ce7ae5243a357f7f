"""Power cuts of whole cells: no acknowledged write is lost, and none is applied twice.

In: a configuration with a disk for each member, unique tokens appended by clients, a seed.
Out: `var/power-loss/report.json`, a row per cut.
Owns: what is lost at which moment: disks are shut down without a flush, and every process is killed.
Never: waits for a fixed time to be through with something; ends or unmounts what is not the cell's.
Source: docs/internals/rules.md, A4, L4, S4.

After each cut, every acknowledged write must exist exactly once, and all states must be equal. `python -m
tests.power_loss` also takes `--cause shutdown`, `--cause full-disk`, and `--durability none`, a control that must lose
writes.
"""
