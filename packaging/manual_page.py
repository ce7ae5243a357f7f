"""Prints the manual page spare(1), generated from the commands. Source: man(7), groff_char(7)."""

import inspect
import sys
from collections.abc import Iterator

import click

from replica_manager.cli.root import spare
from replica_manager.system.release import release

FILES = {
    "/etc/spare/cell.toml": "The cell file of the cell in slot 0.",
    "/etc/spare/cells/NAME": "The files of one cell. In another slot than 0, they include its cell file.",
    "/usr/lib/spare/cells/NAME": "On a host with several cells: a link to the release of that cell.",
    "/etc/default/spare-proxy, spare-dashboard, spare-renew, spare-backup": "ARGUMENTS=... sets the unit's options.",
    "/etc/spare/cells/NAME/gateway, haproxy, keepalived": "The files of a gateway or front. spare deploy writes them.",
    "/etc/spare/proxy-keys": "link.pem, or with pbft and rebft: membership.json, handovers, authority.crt and the "
    "files in signing/CLIENT.",
    "/run/spare/server-N.once, witness-N.once": "ARGUMENTS=... adds options to the member's next start only.",
    "/var/lib/spare": "State, keys, images and backups. Removing or purging the package keeps them.",
    "/usr/share/spare/monitoring": "Alert rules, a Grafana dashboard and an example for HAProxy.",
    "/usr/share/doc/spare-replication": "The manual.",
}


def page(date: str) -> Iterator[str]:
    """Yield the lines of the page."""
    root = click.Context(spare, info_name="spare", **spare.context_settings)
    yield f'.TH SPARE 1 {date} "spare {release()}" "User Commands"'
    yield from (".nh", ".ad l", ".SH NAME", r"spare \- Byzantine fault tolerance for an existing service")
    yield from (".SH SYNOPSIS", ".B spare", _text(" ".join(spare.collect_usage_pieces(root))), ".SH DESCRIPTION")
    yield from _description(root)
    yield ".SH COMMANDS"
    for context in _below(root):
        usage = " ".join([context.command_path, *context.command.collect_usage_pieces(context)])
        yield from (".SS", _text(usage))
        yield from _description(context)
    yield ".SH FILES"
    for path, meaning in FILES.items():
        yield from _item(path, meaning)
    yield from (".SH SEE ALSO", ".BR systemctl (1)")


def _below(parent: click.Context) -> Iterator[click.Context]:
    if isinstance(parent.command, click.Group):
        for name in parent.command.list_commands(parent):
            command = parent.command.get_command(parent, name)
            if command is not None and not command.hidden:
                context = click.Context(command, parent, name)
                yield context
                yield from _below(context)


def _description(context: click.Context) -> Iterator[str]:
    for paragraph in inspect.cleandoc(context.command.help or "").partition("\f")[0].split("\n\n"):
        yield ".PP"
        if paragraph.startswith("\b"):  # click's mark for text that must not be rewrapped
            yield from (".nf", *map(_text, paragraph.splitlines()[1:]), ".fi")
        else:
            yield _text(" ".join(paragraph.split()))
    for parameter in context.command.params:
        if isinstance(parameter, click.Option) and (record := parameter.get_help_record(context)):
            yield from _item(*record)


def _item(term: str, meaning: str) -> Iterator[str]:
    yield from (".TP", rf"\fB{_text(term)}\fR", _text(" ".join(meaning.split())))


def _text(text: str) -> str:
    escapes = {"\\": r"\e", "-": r"\-", "'": r"\(aq", "`": r"\(ga", '"': r"\(dq"}
    return r"\&" + "".join(escapes.get(char, char if char.isascii() else rf"\[u{ord(char):04X}]") for char in text)


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for line in page(sys.argv[1]))
