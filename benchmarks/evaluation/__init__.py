"""The evaluation of the thesis, reproduced on this machine by one command: `spare bench run`.

In:     a profile: modes, loads, data set, batch sizes, numbers of faults, rounds.
Out:    `samples.jsonl`, one line per measured point; `results.json`, what was to be reached and what was; tables,
        pictures.
Owns:   the order of measurements (systems of all modes are up together and take turns, so that drift hits them
        alike), what is measured again and what is given up, counting what processes use, ratios, intervals.
Never:  judges a figure by fewer rounds than `figure.ROUNDS_MIN`; keeps a number that it has not measured; measures
        what another module here does: it calls `benchmarks.faults` and `benchmarks.recovery`.
Source: SPARE §4.11; design "Baselines", "Numbers to reach".

From the inside out: `profile` → `matrix` (which points, in which order) → `measurement` (what is not in the journal
yet) with a `bench` (`systems`, `load_run`, `meter`, `parts`) → `figures` → `tables`, `plots`; `run` has it all.
"""
