"""The roles of the replicated state. A replica knows them even while its database is ahead of that state."""

import re
from typing import TYPE_CHECKING, Any

from exec_wrapper.protocol.sql.requests import Reply
from exec_wrapper.protocol.sql.wire import SqlError

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore

_ROLES = """
    SELECT oid, rolname, CASE WHEN rolcanlogin AND NOT rolsuper AND rolpassword ^@ 'SCRAM' THEN rolpassword END,
        date_part('epoch', coalesce(rolvaliduntil, 'infinity')) FROM pg_authid
"""
# A later row takes precedence. The settings of root are the server's own; see `pin_settings`.
_DEFAULTS = """
    SELECT setrole, lower(option_name COLLATE "C"), option_value, coalesce(
        (SELECT reset_val FROM pg_settings WHERE name = option_name), CASE option_name WHEN 'role' THEN 'none' END, '')
    FROM pg_db_role_setting, pg_options_to_table(setconfig) WHERE setdatabase IN (0, 5)
    AND setrole NOT IN (SELECT oid FROM pg_authid WHERE rolsuper) ORDER BY setrole, setdatabase
"""


class Roles:
    """See docs/internals/rules/postgresql.md, T6 and T9."""

    def __init__(self, store: "SqlStore") -> None:
        self._store, self._version = store, -1
        self._names: dict[int, str] = {}
        self._logins: dict[bytes, tuple[int, str, float]] = {}
        self._schemas: list[int] = []
        self._defaults: list[tuple[Any, ...]] = []

    def refresh(self) -> None:
        """Call this before each request. Several lanes may do so at once."""
        store = self._store
        if self._version != store.schema.connection_version and store.ahead is None:
            with store.own_session() as session:
                rows, self._defaults = session.query(_ROLES), session.query(_DEFAULTS)
            self._names = {oid: name for oid, name, _, _ in rows}
            self._logins = {name.encode(): (oid, verifier, end_s) for oid, name, verifier, end_s in rows if verifier}
            self._schemas, self._version = store.schema.temporary_schemas, store.schema.connection_version

    def look_up(self, name: bytes, timestamp_us: int) -> Reply:
        """Answer a `VERIFIER` request."""
        oid, verifier, end_s = self._logins.get(name, (0, "", 0))
        if end_s <= timestamp_us / 1e6:
            return Reply(facts={"schemas": self._schemas})
        window = {"has_pins": True} if not self._store.staging.hold and self._store.window.head.pins else {}
        revision = {"revision": self._store.staging.revision} if self._store.staging.revision > 1 else {}
        return Reply(output=verifier.encode(), facts={"schemas": self._schemas, "role": oid} | window | revision)

    def defaults_of(self, oid: int) -> dict[str, str]:
        """Return the settings that ALTER DATABASE and ALTER ROLE give to a new session of a role."""
        return {name: value for role, name, value, _ in self._defaults if role in (0, oid)}

    def restoring_options(self, oid: int, at_login: dict[str, str]) -> str:
        """Return the options with which a new connection has the defaults that its session had at its login."""
        wanted = {name: of_server for role, name, _, of_server in self._defaults if role in (0, oid)} | at_login
        changed = sorted(wanted.items() - self.defaults_of(oid).items())
        return "".join("-c {} ".format(re.sub(r"[\s\\]", r"\\\g<0>", "{}={}".format(*setting))) for setting in changed)

    def name_of(self, oid: int) -> str:
        """Return the current name of a session's role. Raises `SqlError` if the role is gone."""
        if oid not in self._names:
            raise SqlError("28000", "the role of this session has been dropped")
        return self._names[oid]
