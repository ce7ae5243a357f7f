"""The simulators of a cell (`cell`), of agreement alone (`agreement`), of `byzantine` modes and of `outside` calls.

A campaign also fails if an event in `named_events.py` occurs in under 1% of its seeds. A third of the seeds start with
a server of the previous release. A test that names a seed uses `draw_pinned_options`, so that new versions do not
change the run. Managers are trusted, so two different votes from one domain are not simulated.
"""
