"""What a member's own files say about whether it was replaced.

Replacing a member revokes its key. The former host still has a log and disks, from which `--without` would start a
second cell with old data. Once it has learned of the revocation, it therefore remembers that next to its log.
"""

import ssl
from contextlib import suppress

from agreement.identifiers import MemberId
from replica_manager.config.key_files import member_files, revoked_keys
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import MemberReplaced
from replica_manager.protocol.identifiers import member_name
from replica_manager.system.certificate_fields import key_id
from replica_manager.system.durable_files import replace_file

MARK = "replaced"
"""The file in a member's state directory. It holds the id of the revoked key."""


class Replacement:
    """The key and the mark of one member on this machine."""

    def __init__(self, config: Config, member: MemberId) -> None:
        paths = CellPaths.of(config)
        self._member, self._keys = member, paths.keys
        self._mark = paths.state("server" if member.is_server else "witness", member.number) / MARK

    def own_key(self) -> str:
        """Return the id of the member's present key; empty if its certificate cannot be read."""
        try:
            return key_id(ssl.PEM_cert_to_DER_cert(member_files(self._keys, self._member).certificate.read_text()))
        except OSError, ValueError:
            return ""

    def find(self) -> MemberReplaced | None:
        """Return the reason why the member must not run, if its present key is known to be revoked."""
        key = self.own_key()
        with suppress(OSError, ValueError):  # the mark is missing, or the files belong to another user
            if key and (key in revoked_keys(self._keys) or key == self._mark.read_text().strip()):
                return MemberReplaced(
                    f"{member_name(self._member)} on this host was replaced: its key is revoked",
                    "leave it stopped, because the cell has continued without its data; "
                    "see 'member_replaced' in docs/operate/runbook.md",
                )
        return None

    def require_current_state(self) -> None:
        """Refuse to continue the cell from this server alone if it was replaced, even if it has a new key by now.

        Raises:
            MemberReplaced: it was replaced, and has not served since.
        """
        if (error := self.find()) is not None:
            raise error
        if self._mark.exists():
            raise MemberReplaced(
                f"{member_name(self._member)} on this host was replaced and has not rejoined, so its data is outdated",
                "continue from a current server, or see 'member_replaced' in docs/operate/runbook.md",
            )

    def note(self, key: str) -> None:
        """Remember that `key` is revoked.

        Raises:
            OSError: the mark cannot be written.
        """
        self._mark.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(self._mark, f"{key}\n".encode())

    def forget(self) -> None:
        """Remove the mark of a former key, because this server is a member of the cell again."""
        if self.find() is None:
            with suppress(OSError):  # normally there is none
                self._mark.unlink()
