"""WsgiDAV, with nothing in memory that a passive replica would lack, and with ETags that follow the content."""

import hashlib
import os
from typing import Any

from metadata import Table, is_password_of
from wsgidav.dav_error import HTTP_FORBIDDEN, DAVError
from wsgidav.dc.base_dc import BaseDomainController
from wsgidav.fs_dav_provider import FileResource, FilesystemProvider, FolderResource
from wsgidav.lock_man.lock_storage import LockStorageDict
from wsgidav.prop_man.property_manager import PropertyManager
from wsgidav.wsgidav_app import WsgiDAVApp

FILES = "/var/lib/webdav/files"
DIGEST = " digest"
"""A property, so that it is moved, copied and deleted with its file. No XML element can have this name."""


class Locks(LockStorageDict):
    """Locks in the database."""

    def open(self) -> None:
        """Use the stored table."""
        self._dict = Table("lock")


class Properties(PropertyManager):
    """Dead properties in the database."""

    def _lazy_open(self) -> None:
        self._dict, self._loaded = Table("property"), True

    def get_properties(self, norm_url: str, environ: Any = None) -> list[str]:
        """Hide the digest."""
        return [name for name in super().get_properties(norm_url, environ) if name != DIGEST]

    def remove_properties(self, norm_url: str, environ: Any = None) -> None:
        """Remove those of a directory's content too."""
        for url in (norm_url, *self._below(norm_url)):
            super().remove_properties(url, environ)

    def move_properties(self, src_url: str, dest_url: str, with_children: bool, environ: Any = None) -> None:
        """Read only the affected rows."""
        for url in (src_url, *(self._below(src_url) if with_children else ())):
            super().move_properties(url, dest_url + url.removeprefix(src_url), False, environ)

    def _below(self, url: str) -> list[str]:
        return Table("property").starting_with(url) if url.endswith("/") else []


class File(FileResource):
    """A file whose ETag is its SHA-256. Size and time would not do, because a client may set the time."""

    def get_creation_date(self) -> None:
        """Replicas do not keep it."""

    def get_etag(self) -> str:
        """Return the stored digest. An imported file has none."""
        status, digest = self.provider.prop_manager.get_property(self.get_ref_url(), DIGEST) or (None, "")
        return digest if status == self._status() else self._digest()

    def end_write(self, *, with_errors: bool) -> None:
        """Store the digest."""
        self.file_stat = os.stat(self._file_path)
        self.provider.prop_manager.write_property(self.get_ref_url(), DIGEST, (self._status(), self._digest()))

    def _status(self) -> tuple[int, int]:
        return self.get_content_length(), self.get_last_modified()

    def _digest(self) -> str:
        with self.get_content() as content:
            return hashlib.file_digest(content, "sha256").hexdigest()


class Folder(FolderResource):
    """A directory without times and quotas, which replicas do not keep."""

    def _omit(self) -> None:
        pass

    get_creation_date = get_last_modified = get_used_bytes = get_available_bytes = _omit

    def get_descendants(self, *, depth: str = "infinity", **options: bool) -> Any:
        """Refuse to list a whole tree in one reply. Source: RFC 4918, section 9.1."""
        if depth == "infinity" and self.environ["REQUEST_METHOD"] == "PROPFIND":
            raise DAVError(HTTP_FORBIDDEN, "Send Depth: 0 or Depth: 1.")
        return super().get_descendants(depth=depth, **options)


class Provider(FilesystemProvider):
    """Serves `File` and `Folder`."""

    def get_resource_inst(self, path: str, environ: Any) -> File | Folder | None:
        """Return the resource at a path."""
        found = super().get_resource_inst(path, environ)
        return found and (Folder if found.is_collection else File)(path, environ, found._file_path)


class Users(BaseDomainController):
    """Basic authentication. Every user has access to every file."""

    def get_domain_realm(self, _path: str, _environ: Any) -> str:
        """Return the name that a client shows when it asks for the password."""
        return "files"

    def require_authentication(self, _realm: str, _environ: Any) -> bool:
        """Admit no anonymous client."""
        return True

    def basic_auth_user(self, _realm: str, user: str, password: str, _environ: Any) -> bool:
        """Check a password."""
        return is_password_of(user, password)

    def supports_http_digest_auth(self) -> bool:
        """Digest authentication would need the passwords in a weak form."""
        return False


application = WsgiDAVApp(
    {
        "provider_mapping": {"/": Provider(FILES, fs_opts={})},
        "lock_storage": Locks(),
        "property_manager": Properties(),
        "http_authenticator": {"domain_controller": Users, "accept_digest": False, "default_to_digest": False},
        "honor_mtime_header": True,
        "suppress_version_info": True,
        "verbose": 1,
    }
)
