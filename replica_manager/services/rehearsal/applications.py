"""The settings that Gitea needs as a replaceable server."""

from typing import Final

GITEA: Final = {
    "GITEA__queue__TYPE": "channel",
    "GITEA__indexer__ISSUE_INDEXER_TYPE": "db",
    "GITEA__session__PROVIDER": "db",
    "GITEA__session__GC_INTERVAL_TIME": "3000000000",
    "GITEA__cron__ENABLED": "false",
    "GITEA__ui_0X2E_notification__EVENT_SOURCE_UPDATE_TIME": "-1",
}
