"""Emulated users of the auction site as a process of its own, on the clients' network.

Run as `python -m benchmarks.evaluation.auction_load`; prints `ready`, begins when it reads a line, and ends with one
JSON document: the emulation's report.
"""

import argparse
import json
import sys

from replica_manager.protocol.addresses import parse_address
from replica_manager.system.event_loop import run
from rubis_adapter.client_emulator.emulation import run_emulation
from rubis_adapter.client_emulator.settings import EmulatorSettings
from rubis_adapter.population.data_sets import data_set


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("addresses", nargs="+", help="HOST:PORT of every server")
    parser.add_argument("--clients", type=int, required=True)
    parser.add_argument("--think-time-scale", type=float, required=True)
    parser.add_argument("--up-ramp-s", type=float, required=True)
    parser.add_argument("--session-s", type=float, required=True)
    parser.add_argument("--data-set", required=True)
    parser.add_argument("--seed", type=int, required=True, help="another one for every load of the same site")
    options = parser.parse_args()
    settings = EmulatorSettings(
        addresses=tuple(parse_address(address) for address in options.addresses),
        clients=options.clients,
        users=data_set(options.data_set).users,
        think_time_scale=options.think_time_scale,
        up_ramp_s=options.up_ramp_s,
        session_s=options.session_s,
        down_ramp_s=0.0,
        seed=options.seed,
    )
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    if sys.stdin.readline():
        json.dump(run(run_emulation(settings, lambda _: None)).to_json(), sys.stdout)


if __name__ == "__main__":
    main()
