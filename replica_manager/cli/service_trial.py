"""`spare service get|shell|rehearse`: try out a service description in temporary instances."""

import contextlib
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path, PurePosixPath
from typing import Final
from urllib.parse import quote, urlsplit

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.image import ProgressLine, directory_option, site_catalog
from replica_manager.cli.options import Settings, config_option, output_option
from replica_manager.cli.output import print_json, print_service_output, progress
from replica_manager.cli.streams import silence, stop_heartbeat
from replica_manager.system.manual import help_footer
lazy from exec_wrapper.protocol.description import DESCRIPTION_PATH, parse_description
lazy from exec_wrapper.protocol.image_interface import ADAPTER_COMMAND
lazy from images.services.schema import TEMPLATES
lazy from images.typed_text import decode_text
lazy from replica_manager.protocol.addresses import parse_address
lazy from replica_manager.records.state_files.state_disk import OpenStateFile
lazy from replica_manager.services.errors import ServiceError
lazy from replica_manager.services.instance import Instance
lazy from replica_manager.services.rehearsal.outside import CannedGateway, read_answers
lazy from replica_manager.services.rehearsal.report import render_text, to_document
lazy from replica_manager.services.rehearsal.runner import InitialState, Rehearsal
lazy from replica_manager.services.rehearsal.session import Session
lazy from replica_manager.services.rehearsal.settings import replace_content, with_settings
lazy from replica_manager.services.rehearsal.traffic import Traffic
lazy from replica_manager.services.rehearsal.trials import Trials
lazy from replica_manager.services.site import Site, description_path, open_site
lazy from replica_manager.state.moving import state_paths
lazy from replica_manager.system.scratch import disposable_directory

_SCRATCH: Final = (
    *("/var/lib/spare", "/var/lib/spare-mariadb", "/var/lib/spare-postgresql", "/var/lib/spare-redis"),
    *("/var/lib/nginx", "/var/log", "/var/tmp"),  # noqa: S108 - in the guest
)
"""Directories outside the stores whose content does not reach replies."""
_WORKER_REPLACED: Final = "exited on signal 9 (SIGKILL)"
"""What php-fpm logs when the adapter replaces its worker after the warm-up."""
_LISTED_FILES_MAX: Final = 20
_LOG_LINES_MAX: Final = 20
_CONTROL_CHARACTERS: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")

site_option = click.option(
    "--site",
    "place",
    type=click.Path(path_type=Path),
    default=".",
    help="Service description, or its directory.  [default: .]",
)
CRAWL_COUNT: Final = 100
_FILE: Final = click.Path(path_type=Path, exists=True, dir_okay=False)


@click.command()
@click.argument("path", default="/")
@click.option("--full-log", is_flag=True, help="Show the whole log, including startup and warm-up.")
@site_option
@directory_option
@config_option
@click.pass_obj
def get(settings: Settings, path: str, full_log: bool, place: Path, directory: Path | None) -> int:
    """Request one page from a temporary service instance.

    The body goes to standard output. The headers, the end of this request's log and the files that were written outside
    the stores go to standard error. The exit code is 1 if the status is 400 or higher. The image is built if necessary.
    """
    if not path.startswith("/"):
        raise click.UsageError(f"PATH must start with a slash, as in /{path}")
    with _instance(settings, place, directory, needs_http=True) as (site, instance):
        wrapper = instance.start().connect()
        start_log = instance.console()
        gateway, reply = CannedGateway(site), wrapper.execute(_request(path, site.description.url)).reply
        reply = gateway.complete(reply, 1, lambda make: wrapper.execute(make(time.time_ns() // 1000)).reply)
        for contact in gateway.contacts.values():
            _print_stderr(f"Answered with {{}} instead of calling: {contact.target}")
        head, _, body = reply.partition(b"\r\n\r\n")
        _print_stderr(head.decode(errors="replace") + "\n")
        print_service_output(body)
        _print_log(instance.console(), len(start_log), full_log)
        _print_stray_files(instance)
    return ExitCode.OK if int(head.split()[1]) < 400 else ExitCode.ERROR


@click.command(context_settings={"allow_interspersed_args": False})
@click.argument("command", nargs=-1)
@click.option("--no-start", is_flag=True, help="Do not start the service.")
@click.option("--user", default="", metavar="USER", help="Run as this user instead of root or the container's user.")
@click.option("--guest", is_flag=True, help="With [container]: run outside the container, beside the databases.")
@site_option
@directory_option
@config_option
@click.pass_obj
def shell(
    settings: Settings,
    command: tuple[str, ...],
    no_start: bool,
    place: Path,
    directory: Path | None,
    user: str = "",
    guest: bool = False,
) -> int:
    """Open a shell in a temporary service instance.

    With COMMAND, run that instead. Changes affect neither the image nor a cell. The image is built if necessary.
    """
    line = [*ADAPTER_COMMAND, "shell", f"--user={user}", *["--guest"] * guest, *command]
    with _instance(settings, place, directory, needs_http=False) as (_, instance):
        if not no_start:
            instance.start().connect()
        stop_heartbeat()
        done = instance.run(line, check=False, timeout_s=None, stdin=None, stdout=None, stderr=None)
    return done.returncode


@contextlib.contextmanager
def _instance(
    settings: Settings, place: Path, directory: Path | None, *, needs_http: bool
) -> Iterator[tuple[Site, Instance]]:
    catalog = site_catalog(settings, directory, place)
    site = open_site(place, catalog, settings.cell_files)
    _require_wrapped(site)
    if needs_http:
        _require_http(site)
    with Instance(catalog, site.build(catalog, ProgressLine().show)) as instance:
        yield site, instance


def _require_wrapped(site: Site) -> None:
    if site.description.nfs is not None:
        raise ServiceError(
            f"This command tries out a wrapped application, but the service {site.description.name} is an NFS server.",
            "To see its files, start the cell and `spare proxy --nfs-listen`, and mount the export.",
        )


def _require_http(site: Site) -> None:
    if name := site.description.served_database:
        raise ServiceError(
            f"This command sends HTTP requests, but the service {site.description.name} is a database (serve = true).",
            f"To try it without a cell, run `spare service shell psql -U {name}`.",
        )


def _request(path: str, url: str) -> bytes:
    site = urlsplit(url)
    target = quote(path, safe="!$%&'()*+,/:;=?@[]")
    return f"GET {target} HTTP/1.1\r\nHost: {site.netloc}\r\nX-Forwarded-Proto: {site.scheme}\r\n\r\n".encode()


def _print_log(console: str, request_offset: int, is_full: bool) -> None:
    text = console if is_full else console[request_offset:]
    lines = [line for line in text.splitlines() if _WORKER_REPLACED not in line]
    if is_full:
        title = "Log:"
    elif len(lines) > _LOG_LINES_MAX:
        title = f"Log of this request, last {_LOG_LINES_MAX} of {len(lines)} lines (--full-log shows all):"
        lines = lines[-_LOG_LINES_MAX:]
    else:
        title = "Log of this request:" if lines else "This request logged nothing (--full-log shows the startup log)."
    _print_stderr(f"\n{title}\n" + "".join(f"  {line}\n" for line in lines))


def _print_stray_files(instance: Instance) -> None:
    description = parse_description(instance.run(["cat", str(DESCRIPTION_PATH)]).stdout.decode())
    root = description.container.root if description.container else ""
    expected = (*_SCRATCH, *description.scratch_directories, f"{root}/run", *state_paths(description))
    written = map(PurePosixPath, instance.written_files())
    stray = [str(path).removeprefix(root) for path in written if not any(map(path.is_relative_to, expected))]
    if not stray:
        _print_stderr("No file was written outside the stores.")
        return
    _print_stderr("Written outside the stores; add them or their directories to `state`:")
    for path in stray[:_LISTED_FILES_MAX]:
        _print_stderr(f"  {path}")
    if len(stray) > _LISTED_FILES_MAX:
        _print_stderr(f"  and {len(stray) - _LISTED_FILES_MAX} more")


def _print_stderr(text: str) -> None:
    """Print output of the service to standard error, without control characters."""
    click.echo(_CONTROL_CHARACTERS.sub("", text), err=True)


@click.command(epilog=help_footer("docs/serve/wrap.md"))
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
@click.option(
    "--answer",
    "answers",
    multiple=True,
    metavar="URL=FILE",
    help="Answer the outside calls that start with URL with this file, instead of {}. May be repeated.",
)
@click.option("--state", type=_FILE, help="Start from a file written by `spare state export`.")
@click.option("--fix", is_flag=True, help="Write the settings that have helped into the description.")
@click.option("--no-trials", is_flag=True, help="Only report the findings, and try no settings.")
@click.option("--require-ready", is_flag=True, help="Exit with 1 unless the report ends with `ready`.")
@click.option(
    "--rarely-written",
    multiple=True,
    metavar="PATH",
    help="Count the service as ready even if no request wrote to this state path. May be repeated.",
)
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
    answers: tuple[str, ...] = (),
    fix: bool = False,
    no_trials: bool = False,
    require_ready: bool = False,
    rarely_written: tuple[str, ...] = (),
) -> int:
    """Test a service for nondeterminism.

    Replays requests on several instances and reports where they diverge; the exit code is 1 if they do. No cell is
    involved, and the image is built if necessary. Mail and outside calls are listed, and never sent.

    Settings that might cure a finding are tried, and recommended if they help. With --fix, the exit code is about the
    changed description.

    DESCRIPTION is a TOML file, a directory with service.toml (default: the current directory), or the name of an
    example.
    """
    if fix and no_trials:
        raise click.UsageError("--fix writes only settings that were tried; leave out --no-trials")
    for path in paths:
        if not path.startswith("/"):
            raise click.UsageError(f"--path must start with a slash, as in /{path}")
    if crawl is None:
        crawl = CRAWL_COUNT if paths or (har is None and recording is None and listen is None) else 0
    try:
        address = None if listen is None else parse_address(listen)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--listen") from error
    traffic = Traffic(recording, har, crawl, paths, address, silence)
    place = Path(description) if description_path(Path(description)).exists() else description
    catalog = site_catalog(settings, directory, place)
    site = open_site(place, catalog, settings.cell_files)
    _require_wrapped(site)
    _require_http(site)
    if fix and site.directory.parent == TEMPLATES.resolve():
        copy = f"spare service new DIRECTORY --from {site.directory.name}"
        raise click.UsageError(f"--fix does not change an example; make your own copy with `{copy}`")
    file = description_path(place if isinstance(place, Path) else site.directory)
    content, fixed_file = file.read_bytes(), ""
    text, gateway = decode_text(content), CannedGateway(site, read_answers(answers))
    with ExitStack() as stack:
        given = None if state is None else stack.enter_context(OpenStateFile(state)).verify()
        image = site.build(catalog, ProgressLine().show)
        session, report = Session(stack.enter_context(disposable_directory("spare-session-"))), progress()
        rehearsal = Rehearsal(lambda: Instance(catalog, image), report, gateway, session)
        try:
            first, interruption = rehearsal.run(traffic, None if given is None else InitialState.of(given)), None
        except KeyboardInterrupt as error:
            if not rehearsal.result.request_count:
                raise
            first, interruption = rehearsal.result, error
        search = Trials(site, file, text, catalog, image, gateway, session, given).search(first, report)
        try:
            if interruption:
                raise interruption
            if not no_trials:
                search.run()
            if fix and search.best.settings:
                replace_content(file, content, with_settings(text, search.best.settings).encode())
                fixed_file = str(file)
        finally:  # Neither Ctrl-C nor a file that cannot be written may cost the report.
            for one in (first, search.best.result):
                one.excuse(rarely_written)
            if output == "json":
                print_json(to_document(first, search, fixed_file))
            else:
                click.echo(render_text(first, search, fixed_file))
    result = search.best.result if fixed_file else search.explained(is_applied=False)
    return ExitCode.ERROR if result.divergences or (require_ready and not result.is_ready) else ExitCode.OK
