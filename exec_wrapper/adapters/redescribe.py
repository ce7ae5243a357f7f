"""Gives a temporary instance another compiled description, so that a rehearsal can try it without a build.

    python3 -m exec_wrapper.adapters.redescribe < service.json

If the file stores differ, their present content becomes the initial state, as at the end of the setup.
"""

import secrets
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from exec_wrapper.adapters.container.preparation import prepare_volume
from exec_wrapper.adapters.http.service import Service
from exec_wrapper.adapters.state import make_state
from exec_wrapper.errors import WrapperError
from exec_wrapper.protocol.description import DESCRIPTION_PATH, Description, parse_description, read_description
from exec_wrapper.stores.files.selection import with_single_files
from exec_wrapper.stores.resume_point import RESUME_FILE
from exec_wrapper.stores.service_state import JOURNAL


def change_stores(old: Description, new: Description) -> Description:
    """Save the state of `old` as one of `new`. Return `new` as the setup would have left it."""
    with closing(Service(old)) as service:
        with closing(make_state(old)) as state:
            service.start_databases()
            state.open()
        for step in new.steps_after_start:
            if step not in old.steps_after_start:  # It creates the state directories.
                service.run_step(step)
        if new.container is not None:
            new = replace(new, stores=[prepare_volume(new.container, spec) for spec in new.stores])
        new = with_single_files(new)
        for name in (JOURNAL, RESUME_FILE):
            Path(old.state_directory, name).unlink(missing_ok=True)
        with closing(make_state(new)) as state:
            state.open()
    return new


def main() -> None:
    """Replace the description by that on standard input."""
    try:
        old, new = read_description(), parse_description(sys.stdin.read())
        new = new if new.stores == old.stores else change_stores(old, new)
        for path in (Path(new.secrets_directory, name) for name in new.secret_environment.values()):
            if not path.exists():  # The next build would generate it.
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(secrets.token_hex(), encoding="ascii")
        DESCRIPTION_PATH.write_text(new.to_json(), encoding="utf-8")
    except (WrapperError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
