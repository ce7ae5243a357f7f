"""The commands and options that do not apply with `pbft` and `rebft`, and what to use instead."""

from collections.abc import Mapping

import click

_MEMBERS = "edit the cell file and run `spare cell reconfigure`"
_WITNESSES = "there are no witnesses, so use `spare server`"
INSTEAD: Mapping[str, str] = {
    "activate": 'the leader chooses the passive servers, so set mode = "pbft" to make all active',
    "drill": "use `spare chaos byzantine` on a test cell",
    "server leave": f"stop the server for maintenance, or {_MEMBERS} to remove it",
    "witness run": _WITNESSES,
    "witness replace": _WITNESSES,
    "image roll --halt": "interrupt the roll-out, and roll out the former image",
    "resolve --through": "only one request can be stuck at a time, so resolve that one",
    "service run": "no single server may give the service a command, so use the service's own pages",
    "service upgrade": "stop the proxies, and use `spare state export`, `spare service migrate` and `spare restore`",
}


def require_applicable(mode: str) -> None:
    """Raise a usage error if the running command, or one of its options, is listed in `INSTEAD`."""
    context = click.get_current_context(silent=True)
    if context is None:
        return
    name = context.command_path.removeprefix(context.find_root().command_path).strip()
    options = [one.opts[-1] for one in context.command.params if context.params.get(one.name or "")]
    for words in (name, *(f"{name} {option}" for option in options)):
        if words in INSTEAD:
            raise click.UsageError(f'`spare {words}` does not apply with mode = "{mode}": {INSTEAD[words]}')
