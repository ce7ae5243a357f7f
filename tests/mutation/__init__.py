"""Mutation testing: introduces small bugs one at a time, and checks that a test fails for each.

In:     the modules in which a bug could cause a wrong vote or a lost request; the fast tests; the cell simulator.
Out:    `var/mutants/results.jsonl` with a line per mutant, `var/mutants/summary.md`, and a score.
Owns:   the mutation operators, the copies of the tree in which mutants run, and the coverage of each test.
Never:  changes the tree from which it is run.
Source: docs/decisions.md, 0017, explains why no existing tool is used.
"""
