"""`spare bench run`: compares the cost of a cell with that of the baselines, as the thesis does.

In:     a profile: modes, loads, data sets, batch sizes, values of `f`, and rounds.
Out:    `samples.jsonl` with one line per measured point, `results.json` with results and targets, tables and plots.
Owns:   the order of measurements, retries, resource accounting, ratios and confidence intervals. The systems of all
        modes run at the same time and take turns under load, so that drift of the machine affects them equally.
Never:  judges a figure from fewer than `ROUNDS_MIN` rounds; reports a number that it has not measured.
Source: SPARE §4.11; docs/performance.md.

A *system* is a cell in one mode, or the unreplicated service. A *point* is one measurement, and a *sample* is its
result. A *stage* is a sequence of points that share running systems. A *figure* is a number computed from samples.

`run` connects the steps: `profile` → `matrix` (the points and their order) → `measurement` (the points that the journal
lacks) → `figures` → `tables` and `plots`. `measurement` takes each sample through `bench`, which uses `systems` and
`load_run`.

All systems run together and take turns, and figures are medians of per-round ratios, so that drift of the machine
cancels out. Bursty costs are compared as sums. CPU time comes from the kernel. Samples of different commits are
never mixed.
"""
