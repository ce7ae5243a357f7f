"""A load generator that emulates thousands of auction site users in one process, over plain HTTP.

In:     the settings (addresses, clients, mix, think time, phases, seed); the site's pages.
Out:    a report on the measured phase: requests, failures by reason, interactions, throughput and latencies.
Owns:   the transition tables (`mixes/`), the random walk through them, the HTTP client and the statistics.
Never:  imports the site, reads its database, or retries a request that may have been executed.
Source: SPARE §4.11.1; the RUBiS client emulator.

`visitor` decides what a client does, using `transitions`, `requests` and `pages`. `emulated_client` and `http_client`
perform the I/O.
"""

from rubis_adapter.client_emulator.emulation import run_emulation
from rubis_adapter.client_emulator.report import EmulationReport
from rubis_adapter.client_emulator.settings import EmulatorSettings, Phase, Progress
from rubis_adapter.errors import EmulatorError, InvalidSettings, InvalidTransitionTable

__all__ = [
    "EmulationReport",
    "EmulatorError",
    "EmulatorSettings",
    "InvalidSettings",
    "InvalidTransitionTable",
    "Phase",
    "Progress",
    "run_emulation",
]
