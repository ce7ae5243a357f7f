"""Measurements: each command has a module or a room of its own, and writes a report with the command that made it.

In:     a configuration, a duration.
Out:    JSON reports under `var/bench/`; ratios are taken side by side within one run, for machines are noisy.
Owns:   load generation for the null service, the bare service to compare with; `linearizability`, which judges a load;
        `chaos`, faults on a schedule; `evaluation`, the figures of the thesis; `replicated_logs`, agreement beside
        others; `request_profile`, where CPU time goes.
Never:  is imported by the product, but for the `bench` command.
"""

from agreement.import_aliases import install
from benchmarks.moved_names import MODULES, NAMES

install(__name__, MODULES, NAMES)
