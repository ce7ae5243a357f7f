"""Maps a sampled stack of the auction site or its wrapper to a component. Does no I/O.

Unlike a manager, the site consists mostly of libraries, so each library is a component: the innermost frame that
matches `PLACES` decides. The exception is the update manager. It is charged for everything that it calls, because that
is the work that SPARE adds to the application.
"""

from collections.abc import Sequence

from benchmarks.request_profile.components import OTHER, Frame

UPDATE_MANAGER = "update manager"
PLACES: Sequence[tuple[str, str]] = (
    ("/pymysql/", "database driver"),
    ("/sqlalchemy/", "SQLAlchemy"),
    ("/jinja2/", "templates"),
    ("/rubis_adapter/auction/templates/", "templates"),
    ("/rubis_adapter/auction/presentation.py", "templates"),
    ("/flask/", "Flask"),
    ("/werkzeug/", "Flask"),
    ("/gunicorn/", "gunicorn"),
    ("/rubis_adapter/auction/", "pages"),
    ("/rubis_adapter/web_client.py", "HTTP client"),
    ("/rubis_adapter/", "adapter"),
    ("/exec_wrapper/", "wrapper protocol"),
)
"""Path substrings and their components. The first match wins."""


def service_component_of(frames: Sequence[Frame]) -> str:
    """Return the component of a stack of the application server or of the wrapper."""
    if any("/rubis_adapter/update_manager/" in frame.file for frame in frames):
        return UPDATE_MANAGER
    return next((name for frame in reversed(frames) for place, name in PLACES if place in frame.file), OTHER)
