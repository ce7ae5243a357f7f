"""Starts a wrapper, from the command line or from a program that embeds it."""

import argparse
import importlib
import logging
import sys
from collections.abc import Sequence

from exec_wrapper.errors import UsageError
from exec_wrapper.host_link import HostLink
from exec_wrapper.links import open_link
from exec_wrapper.service_adapter import ServiceAdapter

FACTORY_DEFAULT = "create_adapter"
USAGE_EXIT_CODE = 2


def run(adapter: ServiceAdapter, link_spec: str, image: str) -> int:
    """Serve `adapter` until it fails.

    Args:
        adapter: the service.
        link_spec: see `links.open_link`.
        image: name of the image that this domain was booted from; empty if it does not run from an image.

    Returns:
        The process exit code. It is never 0, because a wrapper runs until it fails or is killed.

    Raises:
        UsageError: `link_spec` is invalid, or the link cannot be opened.
    """
    return HostLink(adapter, open_link(link_spec), image).serve()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line. Return the exit code: 1 if the service failed, 2 for a usage error."""
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(name)s: %(message)s")
    options = _parser().parse_args(arguments)
    try:
        adapter = load_adapter(options.adapter, options.arguments)
        return run(adapter, options.link, options.image)
    except UsageError as error:
        sys.stderr.write(f"exec_wrapper: {error}\n")
        return USAGE_EXIT_CODE


def load_adapter(name: str, arguments: list[str]) -> ServiceAdapter:
    """Import the factory `MODULE[:FACTORY]`, call it with `arguments`, and return the adapter.

    Raises:
        UsageError: the module or the factory does not exist.
    """
    module_name, _, factory_name = name.partition(":")
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        raise UsageError(f"cannot import the adapter module {module_name!r}: {error}") from error
    factory = getattr(module, factory_name or FACTORY_DEFAULT, None)
    if factory is None:
        raise UsageError(f"the module {module_name!r} has no function {factory_name or FACTORY_DEFAULT!r}")
    adapter: ServiceAdapter = factory(arguments)
    return adapter


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="exec_wrapper", description="Run a service in a domain of a cell.")
    parser.add_argument(
        "--link",
        required=True,
        help="virtio:NAME, unix:PATH, tcp:HOST:PORT, fd:NUMBER, unix-connect:PATH or tcp-connect:HOST:PORT",
    )
    parser.add_argument("--image", default="", help="name of the image that this domain was booted from")
    parser.add_argument(
        "adapter",
        metavar="MODULE[:FACTORY]",
        help="function that creates the adapter (default FACTORY: create_adapter)",
    )
    parser.add_argument("arguments", nargs=argparse.REMAINDER, metavar="…", help="arguments to pass to the factory")
    return parser
