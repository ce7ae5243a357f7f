"""Every command is drawn by the checker, or is listed here with the reason why it is not."""

from collections.abc import Iterator

import click

from replica_manager.cli.root import spare
from tests.restores.steps import COMMANDS, Step, advised_steps

NOT_DRAWN = {
    "the rules run it": "status",
    "it only reads": (
        "events, explain, doctor, logs, topology, replicas, history, version, completion, cell check, service check, "
        "image history, image list, image outdated, image show, image verify, outbox list, keys show, "
        "certificate status, state show, disks list"
    ),
    "it writes new files, or uses a cell or an instance of its own": (
        "init, chaos, demo, bench, service get, service migrate, service new, service rehearse, service shell"
    ),
    "it changes images, keys or settings, and no state": (
        "image approve, image keygen, image revoke, keys front, keys init, keys migrate, "
        "keys issue, keys operator, keys proxy, keys refresh, keys renew, certificate renew, server reload, "
        "witness reload, certificate keep"
    ),
    "it sends requests to a running cell": (
        "proxy, dashboard, service run, service quota, service acknowledge, outbox delete, outbox retry, clock accept"
    ),
    "the running cell decides and keeps its state, which tests/simulation checks": (
        "checkpoint, retire, activate, drill, image reject, cell reconfigure"
    ),
    "`cell up` and `deploy` run it for single members": "server run, witness run, cell supervise",
}
PROMPTS = {"--yes", "--dry-run", "--ask-sudo-password"}
FLAGS_NOT_DRAWN = {
    "the steps of the repository run it": "backup --schedule, backup --verify",
    "it changes no cell": "backup --if-due, backup --list, backup --init, backup --halted, backup --accept-loss",
    "it repeats `recover --hosts`, as tests/hosts checks": "recover --schedule",
    "it deletes only the paths that the operator names": "disks prune --force",
    "it concerns only NFS, which tests/operations/test_nfs_data.py checks": "restore --accept-loss",
}


def commands_of(group: click.Group, listed: set[str], prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group) and prefix + name not in listed:
            yield from commands_of(command, listed, f"{prefix}{name} ")
        else:
            yield prefix + name, command


def test_every_command_is_drawn_or_has_a_reason() -> None:
    listed = [*COMMANDS, *", ".join(NOT_DRAWN.values()).split(", ")]
    assert sorted(dict(commands_of(spare, set(listed)))) == sorted(listed)


def test_every_flag_of_a_drawn_command_is_drawn_or_has_a_reason() -> None:
    commands = dict(commands_of(spare, {"bench"}))
    missing = {
        f"{name} {one.opts[-1]}"
        for name, (_, *forms) in COMMANDS.items()
        for one in commands[name].params
        if getattr(one, "is_flag", False) and set(one.opts).isdisjoint({*PROMPTS, *" ".join(forms).split()})
    }
    assert missing == set(", ".join(FLAGS_NOT_DRAWN.values()).split(", "))


def test_a_hint_yields_each_command_that_it_advises() -> None:
    hint = "run `spare standby create --fresh` in the directory of b; repeat the command, or add --accept-loss"
    advised = advised_steps(Step("a", "cell up"), f"error: no\nhint: {hint}")
    assert list(map(str, advised)) == ["b: standby create --fresh OTHER", "a: cell up --accept-loss", "a: cell up"]
