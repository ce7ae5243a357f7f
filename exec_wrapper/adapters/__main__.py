"""`python3 -m exec_wrapper.adapters`: serve a described service, set it up, or change its state offline."""

import argparse
import logging
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from exec_wrapper.adapters import offline
from exec_wrapper.adapters.container.preparation import prepare_tree
from exec_wrapper.adapters.factory import start_adapter
from exec_wrapper.adapters.shell import run_shell
from exec_wrapper.errors import UpdateNotApplied, UsageError, WrapperError
from exec_wrapper.host_link import HostLink, report_failed_start
from exec_wrapper.links import open_link
from exec_wrapper.main import USAGE_EXIT_CODE
from exec_wrapper.protocol.description import DESCRIPTION_PATH, Description, read_description
from exec_wrapper.python_defaults import keep_guest_defaults
from exec_wrapper.stores.files.selection import with_single_files


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line. Return the exit code: 1 if the service failed, 2 for a usage error."""
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(name)s: %(message)s")
    options = _parser().parse_args(arguments)
    try:
        return options.action(read_description(options.description), options) or 0
    except (WrapperError, OSError) as error:
        # The image builder shows a line with this prefix as the cause of a failed step.
        sys.stderr.write(f"E: {error}\n")
        return USAGE_EXIT_CODE if isinstance(error, UsageError) else 1


def _serve(description: Description, options: argparse.Namespace) -> int:
    try:
        started = start_adapter(description)
    except UpdateNotApplied as error:
        logging.getLogger(__package__).error("the stores cannot be rebuilt: %s", error)
        report_failed_start(open_link(options.link), error)
        raise
    with closing(started) as adapter:
        return HostLink(adapter, open_link(options.link), options.image, adapter.prepare_next_request).serve()


def _set_up(description: Description, options: argparse.Namespace) -> None:
    description = with_single_files(prepare_tree(description) if description.container else description)
    options.description.write_text(description.to_json(), encoding="utf-8")
    options.description.write_text(offline.set_up(description).to_json(), encoding="utf-8")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="exec_wrapper.adapters", description="Run an unmodified HTTP service.")
    parser.add_argument(
        "--description", type=Path, default=DESCRIPTION_PATH, help="path of the compiled service description"
    )
    actions = parser.add_subparsers(required=True, metavar="ACTION")

    action = actions.add_parser("serve", help="run the service for a replica manager")
    action.add_argument("--link", required=True, help="link to the replica manager, as for `python3 -m exec_wrapper`")
    action.add_argument("--image", default="", help="name of the image that this domain was booted from")
    action.set_defaults(action=_serve)

    action = actions.add_parser("setup", help="run the setup steps and save the initial state")
    action.set_defaults(action=_set_up)

    action = actions.add_parser("set-state", help="replace the state with the snapshot in a file")
    action.add_argument("file", type=Path)
    action.add_argument(
        "--point", type=int, default=1, help="snapshot position: the first sequence number that it does not include"
    )
    action.set_defaults(action=lambda description, args: offline.set_state(description, args.file, args.point))

    action = actions.add_parser("give-state", help="write a snapshot of the state to a file")
    action.add_argument("file", type=Path)
    action.set_defaults(action=lambda description, args: offline.snapshot_records(description, args.file))

    action = actions.add_parser("dump", help="write each store as an SQL dump or a directory")
    action.add_argument("directory", type=Path)
    action.set_defaults(action=lambda description, args: offline.dump(description, args.directory))

    action = actions.add_parser("rescue", help="like dump, for files that were copied from the disk of a domain")
    action.add_argument("found", type=Path)
    action.add_argument("directory", type=Path)
    action.set_defaults(action=lambda description, args: offline.rescue(description, args.found, args.directory))

    action = actions.add_parser("load", help="replace the content of stores with SQL dumps or directories")
    action.add_argument("directory", type=Path)
    action.set_defaults(action=lambda description, args: offline.load(description, args.directory))

    action = actions.add_parser(
        "run", help="run a management command without capturing its changes, then save the state"
    )
    action.add_argument("name")
    action.add_argument("arguments", nargs=argparse.REMAINDER)
    action.set_defaults(action=lambda description, args: offline.run_command(description, args.name, args.arguments))

    action = actions.add_parser("migrate", help="run a container's migrations and its entry point, then save the state")
    action.set_defaults(action=lambda description, _: offline.migrate(description))

    action = actions.add_parser("shell", help="run a command or a shell with the service's environment")
    action.add_argument("--user", default="")
    action.add_argument("--guest", action="store_true", help="stay outside the container")
    action.add_argument("command", nargs=argparse.REMAINDER)
    action.set_defaults(action=lambda description, args: run_shell(description, args.command, args.user, args.guest))
    return parser


if __name__ == "__main__":
    keep_guest_defaults()
    sys.exit(main())
