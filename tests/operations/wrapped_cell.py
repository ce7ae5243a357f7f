"""A cell of child processes whose domains run the generic adapter."""

import json
import sys
from collections.abc import Callable
from pathlib import Path

from exec_wrapper.protocol.description import Description
from tests.exec_wrapper.adapters.http.conftest import Sites
from tests.operations.live_cell import LiveCell

WRAPPER = 'mkdir -p "$3/notes"; sed "s|$1|$3|g" "$2" >"$3/service.json"; shift 2; cd "$1"; shift; exec "$@"'
"""Gives each domain the description with its own directory in place of the site's."""


def wrapped_cell(make_cell: Callable[..., LiveCell], sites: Sites, description: Description) -> LiveCell:
    root, file = Path(description.run_directory).parent, sites.root / "service.json"
    file.write_text(description.to_json())
    serve = ["-m", "exec_wrapper.adapters", "--description", "service.json", "serve", "--link", "unix:{channel}"]
    command = ["sh", "-ec", WRAPPER, "sh", str(root), str(file), "{disk}", sys.executable, *serve]
    return make_cell(service_lines=f'command = {json.dumps(command)}\ndeterminism = "best-effort"', crash_ms=20_000)
