"""`spare bench profile`: where the CPU time of a request goes, component by component.

In:     a cell of child processes with the null service or the auction site, clients in a closed loop.
Out:    `report.json`: CPU time per request of every process and of every component of the sampled ones; flame graphs.
Owns:   how a sampled stack is given to a component (`components`), what sampling costs (sessions without it beside).
Never:  calls a share of samples a time without saying that it is one: py-spy samples threads that run or could run.
Source: the manual of py-spy 0.4.

Pure: `components`, `service_components`, `rows`.
"""
