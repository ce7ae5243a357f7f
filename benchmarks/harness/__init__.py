"""What all benchmarks share: cells, load generators, resource counters, statistics and reports.

In:     a plan of what to run.
Out:    running systems, samples, and report files.
Owns:   what is measured (`cell`, `single_domain`, `bare_service`, `native_rubis`, `live_recording`); the clients
        (`load`); resource use (`usage`, `meter`); the files of a run (`run_directory`, `journal`, `report`); the loop
        of `rounds`; `statistics` and each `figure` of a report; the `environment`; other `programs` that a run starts;
        the `ledger` that audits a load's writes.
Never:  imports a benchmark, or imports an optional dependency before it is needed.

A *session* is one timed load on one system, and a *sample* is its result. A *round* has one session of each load on
each system, and a *turn* is one of those sessions. A *figure* is a number that is computed from the samples.
"""
