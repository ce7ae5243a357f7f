"""Tests of the dumps from the disks of a cell that cannot export."""
