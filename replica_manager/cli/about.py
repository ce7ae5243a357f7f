"""`spare version`, `spare completion`."""

import click

from replica_manager.cli.options import output_option
from replica_manager.cli.output import print_json


@click.command()
@output_option
def version(output: str) -> None:
    """Show the version of this release."""
    from replica_manager.system.release import release

    if output == "json":
        print_json({"version": release()})
    else:
        click.echo(f"spare {release()}")


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the completion script of SHELL; for bash: eval "$(spare completion bash)"."""
    from click.shell_completion import get_completion_class

    from replica_manager.cli.root import spare

    script = get_completion_class(shell)
    assert script is not None, "click knows the shells that are offered"
    click.echo(script(spare, {}, "spare", "_SPARE_COMPLETE").source())
