"""The simulators of a cell (`cell`), of agreement alone (`agreement`), of `byzantine` modes and of `outside` calls.

A campaign also fails if an event in `named_events.py` occurs in under 1% of its seeds. One seed in ten starts at
protocol version 1, and one at version 2. A test that names a seed uses `draw_pinned_options`, so that new versions do
not change the run. Managers are trusted, so two different votes from one domain are not simulated.

The simulator lets only the known defects of protocol version 1 pass; `tests/simulation/cell/version_1.py` lists them.
"""
