"""Mutation testing: introduces small bugs one at a time, and checks that a test fails for each.

In:     the modules that `mutants.py` lists, which are not all that decide a reply; their tests; the simulators.
Out:    `var/mutants/results.jsonl` with a line per mutant, `var/mutants/summary.md`, and a score.
Owns:   the mutation operators, the copies of the tree in which mutants run, and the coverage of each test.
Never:  changes the tree from which it is run.

This is our own tool, because mutmut and cosmic-ray cannot remove statements or pass survivors on to the simulator.
Each mutant runs in a forked process against only the tests and seeds that reach it. A mutant is named by its
statement, so an accepted survivor outlives unrelated edits. The tool changes only one statement at a time, and finds
no test for a mutant that runs only in a child process of a test, or whose module has no function.

A run stops after two hours and is resumable. A mutant that survives its tests faces 50 seeds of each simulator. The
exit code is 1 if under 95% are killed, and 2 if mutants remain untried. Each survivor needs a test, or a reason in
`accepted.toml`.
"""
