"""What all benchmarks share: cells, load generators, resource counters, statistics and reports.

In:     a plan of what to run.
Out:    running systems, samples, and report files.
Owns:   what is measured (`cell`, `single_domain`, `bare_service`, `native_rubis`, `live_recording`); the clients
        (`load`); resource use (`usage`); the files of a run (`run_directory`, `journal`, `report`); `statistics`;
        `environment`; the loop of `rounds`.
Never:  imports a benchmark, or imports an optional dependency before it is needed.
"""
