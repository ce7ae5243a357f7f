"""Demonstrations, fault campaigns and measurements of SPARE: `spare demo`, `spare chaos` and `spare bench`.

In:     command-line options. An installed package is enough: no checkout, git or test file is needed.
Out:    a JSON report for each run, which names the command, the code and the machine. Ratios compare systems that ran
        side by side, because machines are noisy.
Owns:   `commands`, the command line; `harness`, what all benchmarks share; a package for each command: `demo`,
        `chaos`, `null`, `lanes`, `faults`, `recovery`, `evaluation`, `etcd`, `byzantine`, `sites`, `sql`
        and `stores`; `linearizability`, which checks recorded histories. The top-level modules are tools for
        `python -m`.
Never:  is imported by the product, except when the operator runs one of these commands.
"""
