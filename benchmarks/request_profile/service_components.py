"""Which component of the auction site, or of its wrapper, a sampled stack belongs to.  Pure.

Unlike a manager the site is mostly libraries, so they count for themselves: the innermost frame of a known place
decides.  Only the update manager is given all that it calls, for that is what SPARE adds to the application.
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
"""Parts of paths, the first that fits counts."""


def service_component_of(frames: Sequence[Frame]) -> str:
    """Return the component of a stack of the application server or of the wrapper."""
    if any("/rubis_adapter/update_manager/" in frame.file for frame in frames):
        return UPDATE_MANAGER
    return next((name for frame in reversed(frames) for place, name in PLACES if place in frame.file), OTHER)
