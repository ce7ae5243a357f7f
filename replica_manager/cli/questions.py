"""Confirmation prompts for destructive commands."""

import sys
from collections.abc import Sequence

import click

from replica_manager.cli.streams import silence
from replica_manager.protocol.control_errors import RefusedByOperator


def confirm_plan(lines: Sequence[str], *, yes: bool, dry_run: bool, needs_answer: bool = True) -> bool:
    """Show a plan and ask for confirmation. Return whether to execute it, which is false only for a dry run.

    Args:
        yes: skip the prompt.
        dry_run: only show the plan.
        needs_answer: require `--yes` if standard input is not a terminal. Pass false for reversible actions.

    Raises:
        RefusedByOperator: the operator declined, or there is no terminal to ask on.
    """
    if dry_run:
        for line in lines:
            click.echo(f"would {line}")
        return False
    if yes:
        return True
    if not sys.stdin.isatty():
        if needs_answer:
            raise RefusedByOperator(
                "this command is destructive and there is no terminal to confirm it on", "pass --yes"
            )
        return True
    for line in lines:
        click.echo(f"  {line}", err=True)
    with silence():
        is_confirmed = click.confirm("Continue?", err=True)
    if not is_confirmed:
        raise RefusedByOperator("nothing was done")
    return True
