"""Runs a make target on a minimal Debian, in a clone of HEAD, and prints what it has cost. Needs root.

It fails if the target fails, if a service was enabled, or if the demo outvotes no lie.
"""

import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import click

from tests.first_run.machine import WAYS, Machine

OUTVOTED = re.compile(r" s\d\.g\d+ said ")
"""The demo quotes each replica as soon as the vote has gone against the liar."""


def check(machine: Machine, target: str) -> None:
    packages, services = machine.debian_packages(), machine.enabled_services()
    start, lie_s = time.monotonic(), None
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(machine.command("make", target), text=True, errors="replace", **pipes) as make:
        for line in make.stdout:
            click.echo(line, nl=False)
            if target == "demo" and lie_s is None and OUTVOTED.search(line):
                lie_s = time.monotonic() - start
    click.echo(f"\nmake {target} as {machine.way}: exit code {make.returncode} after {time.monotonic() - start:.0f} s")
    added = [size for name, size in machine.debian_packages().items() if name not in packages]
    click.echo(f"Debian packages: {len(added)}, {sum(added) / 1e6:.0f} MB")
    libraries = list(machine.clone.glob(".venv/lib/*/site-packages/*.dist-info"))
    size = sum(path.lstat().st_size for path in (machine.clone / ".venv").rglob("*"))
    click.echo(f"Python packages: {len(libraries)}, {size / 1e6:.0f} MB")
    enabled = machine.enabled_services()
    click.echo(f"services enabled: {' '.join(sorted(enabled - services)) or 'none'}")
    if lie_s is not None:
        click.echo(f"first outvoted lie: after {lie_s:.0f} s, including set-up")
    if make.returncode:
        raise click.ClickException(f"make {target} has failed")
    if enabled != services:
        raise click.ClickException(f"these services were enabled or disabled: {' '.join(sorted(enabled ^ services))}")
    if target == "demo" and lie_s is None:
        raise click.ClickException("the demo has reported no outvoted lie")


@click.command(help=__doc__)
@click.option("--way", type=click.Choice(list(WAYS)), default="user", show_default=True, help="Who runs make.")
@click.option("--target", default="demo", show_default=True, help="The make target, such as demo or test.")
@click.option("--release", type=click.Choice(["bookworm", "trixie"]), default="bookworm", show_default=True)
@click.option("--keep", type=click.Path(path_type=Path), help="Keep the machine in this new directory, or reuse it.")
@click.option("--shell", is_flag=True, help="Run a shell instead of make.")
def main(way: str, target: str, release: str, keep: Path | None, shell: bool) -> None:
    with tempfile.TemporaryDirectory(prefix="spare-first-run-", dir="/var/tmp") as scratch:
        machine = Machine(keep or Path(scratch, "root"), way, release)
        if machine.root.exists() and not (machine.root / "etc/apt/apt.conf.d/99host").exists():
            raise click.BadParameter(f"{keep} is not a kept machine; name a new directory", param_hint="--keep")
        machine.prepare()
        if shell:
            sys.exit(subprocess.run(machine.command("bash"), check=False).returncode)
        check(machine, target)


if __name__ == "__main__":
    main()
