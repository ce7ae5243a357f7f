"""`spare outbox`: list, retry and delete the mail and webhooks that have not been delivered.

Subjects, addresses and errors are written by visitors and remote servers, so they are shown only through `inert`.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

import click
from rich.cells import cell_len, set_cell_size

from replica_manager.admin.operations import operations_of
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option, plan_options
from replica_manager.cli.output import console, inert, is_wide, paragraph, print_json, state_text, table, time_text
from replica_manager.cli.questions import confirm_plan
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.system.manual import help_footer

Item = Mapping[str, Any]
PLAN_LINES_MAX = 20
IDS_MAX = 1000
"""As many as one list has. They fit into one request to a control socket."""
TEXT_WIDTH = 70
"""With its label, a value of this width fits a line of 80 columns."""


@click.group(invoke_without_command=True, epilog=help_footer("docs/serve/mail-calls-jobs.md"))
@config_option
@output_option
@click.pass_context
def outbox(context: click.Context, output: str) -> int | None:
    """List, retry and delete undelivered mail and webhooks, and dead jobs.

    Without a command, it lists them. The commands need the role admin, but no gateway.
    """
    if context.invoked_subcommand is None:
        return int(context.invoke(list_command, output=output))
    return None


def _selection[FunctionT: Callable[..., Any]](what: str) -> Callable[[FunctionT], FunctionT]:
    def add(function: FunctionT) -> FunctionT:
        function = click.argument("ids", nargs=-1)(function)
        function = click.option("--all", "is_all", is_flag=True, help=f"{what} every item.")(function)
        return click.option("--failed", is_flag=True, help=f"{what} every failed item.")(function)

    return add


@outbox.command("list")
@config_option
@output_option
@click.pass_obj
def list_command(settings: Settings, output: str) -> int:
    """List the failed items, and then the waiting ones.

    The list has up to 1000 items, oldest first. Long values are shortened, except with -o wide and -o json.
    """
    found = _ask(settings.load(), "list", [])
    if output == "json":
        print_json({key: found[key] for key in ("waiting", "failed", "used_bytes", "bytes_max", "items")})
        return ExitCode.OK
    if items := found["items"]:
        columns = ("ID", "STATE", "QUEUED", "ATTEMPTS", "FROM", "TO", "SUBJECT", "ERROR")
        console().print(table(columns, map(_row, items), right=("ATTEMPTS",)), "")
    total = found["waiting"] + found["failed"]
    shown = f"; the first {len(items)} are shown" if len(items) < total else ""
    click.echo(
        f"{found['waiting']} waiting, {found['failed']} failed{shown}" if total or items else "the outbox is empty"
    )
    return ExitCode.OK


@outbox.command()
@_selection("Retry")
@config_option
@output_option
@click.pass_obj
def retry(settings: Settings, ids: Sequence[str], failed: bool, is_all: bool, output: str) -> int:
    """Have items delivered now, even if they have failed.

    IDS come from `spare outbox list`. An item that a gateway is sending at the moment is left alone. A dead job
    returns to its queue; one that has died after an effect does so only if you give its id.
    """
    config, selected = settings.load(), _selected(ids, failed=failed, is_all=is_all)
    if ids:
        _require_known(_ask(config, "list", selected))
    result = _ask(config, "retry", selected)
    _report(result["changed"], "queued again", output)
    if given_up := result.get("given_up"):
        names = inert(", ".join(given_up[:PLAN_LINES_MAX])) + (" and others" if given_up[PLAN_LINES_MAX:] else "")
        message = f"cannot retry {names}: expired, or deleted or cancelled by the application"
        raise RequestRefused(
            "not_found", message, "queue the work again in the application; then `spare outbox delete`"
        )
    return ExitCode.OK


@outbox.command()
@_selection("Delete")
@config_option
@output_option
@plan_options
@click.pass_obj
def delete(
    settings: Settings, ids: Sequence[str], failed: bool, is_all: bool, output: str, yes: bool, dry_run: bool
) -> int:
    """Delete items without delivering them.

    IDS come from `spare outbox list`. One run deletes up to 1000 items, and only those in its plan: mail that is queued
    while you are asked for confirmation is kept. An item that a gateway is sending at the moment may still arrive.
    """
    config = settings.load()
    items = _require_known(_ask(config, "list", _selected(ids, failed=failed, is_all=is_all)))["items"][:IDS_MAX]
    plan = [_plan_line(item) for item in items[:PLAN_LINES_MAX]]
    plan += [f"delete {len(items) - len(plan)} more"] if len(items) > len(plan) else []
    if items and not confirm_plan(plan, yes=yes, dry_run=dry_run):
        return ExitCode.OK
    _report(_ask(config, "delete", [item["id"] for item in items])["changed"] if items else [], "deleted", output)
    if len(items) == IDS_MAX:
        click.echo("more may be left; run the command again", err=True)
    return ExitCode.OK


def _ask(config: Config, action: Literal["list", "retry", "delete"], ids: Sequence[str]) -> Mapping[str, Any]:
    return operations_of(config).outbox(config, action, ids)


def _selected(ids: Sequence[str], *, failed: bool, is_all: bool) -> Sequence[str]:
    """Return the arguments of the request. The adapter takes the words `all` and `failed` in place of ids."""
    if bool(ids) + failed + is_all != 1:
        raise click.UsageError("give either the ids of items, or --failed, or --all")
    if len(ids) > IDS_MAX:
        raise click.UsageError(f"give at most {IDS_MAX} ids, or use --failed or --all")
    for item_id in ids:
        if item_id in ("all", "failed"):
            raise click.UsageError(f"`{item_id}` is not an id; write --{item_id}")
        if not (item_id.isascii() and item_id.isprintable() and 0 < len(item_id) <= 40):
            raise click.UsageError(f"`{_fitted(item_id, 40)}` is not an id; see `spare outbox list`")
    return ids or ["failed" if failed else "all"]


def _require_known(found: Mapping[str, Any]) -> Mapping[str, Any]:
    if found["unknown"]:
        message = f"the outbox has no item {inert(found['unknown'][0])}; nothing was changed"
        raise RequestRefused("not_found", message, "it may have been delivered; see `spare outbox list`")
    return found


def _report(changed: Sequence[str], what: str, output: str) -> None:
    if output == "json":
        print_json({"changed": changed})
    else:
        console().print(paragraph(f"{len(changed)} {'item was' if len(changed) == 1 else 'items were'} {what}"))


def _row(item: Item) -> list[Any]:
    texts = (item.get("sender", ""), _destination(item), item.get("subject", item.get("name", "")), item["error"])
    queued = time_text(item["created_us"]).partition(".")[0]
    shown = (text if is_wide() else _fitted(text, TEXT_WIDTH) for text in texts)
    return [item["id"], state_text(item["state"]), queued, item["attempts"], *shown]


def _plan_line(item: Item) -> str:
    return _fitted(f"delete {item['id']}, {item['state']} {item['kind']} to {_destination(item)}", 74)


def _destination(item: Item) -> str:
    if item["kind"] == "call":
        return f"{item['method']} {item['url']}"
    if item["kind"] != "mail":
        return f"{item['kind']} of {item.get('worker', 'the service')}"
    more = item["recipient_count"] - len(item["recipients"])
    return ", ".join(item["recipients"]) + (f" and {more} more" if more else "")


def _fitted(text: str, width: int) -> str:
    """Return `text` with escapes, and cut to `width` columns."""
    safe = inert(text)
    return safe if cell_len(safe) <= width else set_cell_size(safe, width - 3) + "..."
