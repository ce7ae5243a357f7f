"""`spare service rehearse`: find nondeterminism in a service before running it in a cell."""

from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.image import ProgressLine, directory_option, site_catalog
from replica_manager.cli.options import Settings, config_option, output_option
from replica_manager.cli.output import print_json, progress
from replica_manager.cli.streams import stop_heartbeat

CRAWL_COUNT: Final = 100
_FILE: Final = click.Path(path_type=Path, exists=True, dir_okay=False)


@click.command()
@click.argument("description", default=".")
@click.option("--har", type=_FILE, help="Replay a HAR file exported from a browser.")
@click.option("--recording", type=_FILE, help="Replay a recording of a cell.")
@click.option("--listen", metavar="ADDRESS:PORT", help="Serve a browser or another client there until Ctrl-C.")
@click.option(
    "--crawl",
    type=click.IntRange(min=0),
    metavar="COUNT",
    help=f"Follow links for COUNT requests.  [default: {CRAWL_COUNT}; 0 with other traffic]",
)
@click.option("--path", "paths", multiple=True, help="Also start crawling at this path. May be repeated.")
@click.option("--state", type=_FILE, help="Start from a file written by `spare state export`.")
@directory_option
@config_option
@output_option
@click.pass_obj
def rehearse(
    settings: Settings,
    description: str,
    har: Path | None,
    recording: Path | None,
    crawl: int | None,
    paths: tuple[str, ...],
    state: Path | None,
    directory: Path | None,
    output: str,
    listen: str | None = None,
) -> int:
    """Test a service for nondeterminism.

    Replays requests on three instances and reports where they diverge; the exit code is 1 if they do. No cell is
    involved, and the image is built if necessary.

    DESCRIPTION is a TOML file, a directory with service.toml (default: the current directory), or the name of an
    example. See docs/rehearsal.md.
    """
    from replica_manager.admin.services.instance import Instance
    from replica_manager.admin.services.rehearsal.report import render_text, to_document
    from replica_manager.admin.services.rehearsal.runner import InitialState, Rehearsal
    from replica_manager.admin.services.rehearsal.traffic import Traffic
    from replica_manager.admin.services.site import description_path, open_site
    from replica_manager.protocol.addresses import parse_address
    from replica_manager.records.state_files.state_disk import OpenStateFile

    for path in paths:
        if not path.startswith("/"):
            raise click.UsageError(f"--path must start with a slash, as in /{path}")
    if crawl is None:
        crawl = CRAWL_COUNT if paths or (har is None and recording is None and listen is None) else 0
    try:
        address = None if listen is None else parse_address(listen)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--listen") from error
    traffic = Traffic(recording, har, crawl, paths, address)
    place = Path(description) if description_path(Path(description)).exists() else description
    catalog = site_catalog(settings, directory, place)
    site = open_site(place, catalog)
    with ExitStack() as stack:
        initial = None if state is None else InitialState.of(stack.enter_context(OpenStateFile(state)).verify())
        image = site.build(catalog, ProgressLine().show)
        if address is not None:
            stop_heartbeat()  # it serves the user's browser until Ctrl-C
        result = Rehearsal(lambda: Instance(catalog, image), progress()).run(traffic, initial)
    if output == "json":
        print_json(to_document(result))
    else:
        click.echo(render_text(result))
    return ExitCode.ERROR if result.divergences else ExitCode.OK
