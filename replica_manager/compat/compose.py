"""What release 0.4.0 offered in `services.compose.roles`."""

import re
from typing import Final

from replica_manager.services.compose.forms import Service
from replica_manager.services.compose.project import Project
from replica_manager.services.compose.roles import _image, _stages, image_of

AS_DATABASE: Final = (
    "keep it in Docker, and give it a cell as its PostgreSQL: `spare init DIRECTORY --service postgresql`; "
    "see docs/serve/postgresql.md"
)
_WRITTEN_IN_GO: Final = re.compile(
    r"(?:^|/)(?:golang|gitea/gitea|forgejo/forgejo|gogs/gogs|miniflux/miniflux|listmonk/listmonk|grafana/grafana(-oss)?"
    r"|prom/prometheus|mattermost/mattermost-\w+-edition|vikunja/vikunja|neosmemo/memos|deluan/navidrome|gotify/server"
    r"|photoprism/photoprism|authelia/authelia|binwiederhier/ntfy|syncthing/syncthing|filebrowser/filebrowser)$"
)


def is_written_in_go(project: Project, service: Service) -> bool:
    """Return whether the files alone show that a service is a Go program."""
    if _WRITTEN_IN_GO.search(image_of(project, service).repository):
        return True
    has_compiler = any(_image(base).product == "golang" for base in _stages(project, service))
    return has_compiler and project.files.is_file(f"{service['build']['context']}/go.mod")
