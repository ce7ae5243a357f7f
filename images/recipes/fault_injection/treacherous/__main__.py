"""`python3 -m treacherous --domain NAME [--orders-file FILE] PROGRAM ARGUMENT…`.

PROGRAM is `exec_wrapper` with its usual arguments, or another module that serves an adapter. That module's
`main(arguments, serve)` must call `serve(adapter, link, image)` instead of `exec_wrapper.main.run`.
"""

import argparse
import importlib
import logging
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from exec_wrapper.errors import UsageError
from exec_wrapper.host_link import HostLink
from exec_wrapper.links import open_link
from exec_wrapper.main import USAGE_EXIT_CODE, load_adapter
from exec_wrapper.restoring import after_restore
from exec_wrapper.service_adapter import ServiceAdapter

from .channel_faults import FaultyLink
from .service_faults import FaultyAdapter, OrderFile
from .treachery import FaultInjector

Serve = Callable[[ServiceAdapter, str, str], int]
"""Takes the adapter, the link and the image name; returns the exit code when the adapter fails."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run until the service fails; return the exit code."""
    options = _parser().parse_args(arguments)
    serve = partial(run, domain=options.domain, orders=OrderFile(options.orders_file))
    if options.program == "exec_wrapper":
        return wrapper_main(options.arguments, serve)
    program = importlib.import_module(options.program)
    exit_code: int = program.main(options.arguments, serve)
    return exit_code


def run(adapter: ServiceAdapter, link_spec: str, image: str, domain: str, orders: OrderFile) -> int:
    """Serve `adapter` with fault injection until it fails; the counterpart of `exec_wrapper.main.run`."""
    injector = FaultInjector(domain)
    after_restore(lambda: injector.rename(os.environ["SPARE_DOMAIN"]))
    faulty = FaultyAdapter(adapter, injector, orders)
    return HostLink(faulty, FaultyLink(open_link(link_spec), injector), image).serve()


def wrapper_main(arguments: list[str], serve: Serve) -> int:
    """Run with the command line of `exec_wrapper`."""
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(name)s: %(message)s")
    parser = argparse.ArgumentParser(prog="treacherous … exec_wrapper")
    parser.add_argument("--link", required=True)
    parser.add_argument("--image", default="")
    parser.add_argument("adapter", metavar="MODULE[:FACTORY]")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args(arguments)
    try:
        return serve(load_adapter(options.adapter, options.arguments), options.link, options.image)
    except UsageError as error:
        sys.stderr.write(f"treacherous: {error}\n")
        return USAGE_EXIT_CODE


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="treacherous", description="A fault-injecting wrapper: it misbehaves when it receives a fault command."
    )
    parser.add_argument("--domain", required=True, help="name of this domain, such as s0.g1")
    parser.add_argument("--orders-file", type=Path, help="file that keeps fault commands across restarts")
    parser.add_argument("program", metavar="PROGRAM", help="exec_wrapper, or a module such as rubis_adapter.guest")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, metavar="…", help="arguments to pass to the program")
    return parser


if __name__ == "__main__":
    sys.exit(main())
