"""The `spare` command line.

In:    arguments, `SPARE_*` environment variables and the configuration file.
Out:   results on standard output; progress, prompts and errors on standard error; an exit code.
Owns:  command and option names, help texts, and the format of tables and JSON output.
Never: imports a command before it is used, so that `spare --help` stays fast.
"""

from typing import NoReturn


def main() -> NoReturn:
    """Run this process's command line and exit."""
    from replica_manager.cli.root import spare
    from replica_manager.cli.streams import prepare_streams, start_heartbeat

    prepare_streams()
    start_heartbeat()
    spare.main(prog_name="spare")
    raise AssertionError("the command group always exits")
