"""A project of Strapi with PostgreSQL. It has articles, which a cron task publishes, and uploads."""

import io
import json
import struct
import zlib
from functools import partial

from PIL import Image

from tests.containers.local_images import base_layer, directory
from tests.vm.shipped.session import Session
from tests.waiting import BOOT_TIMEOUT_S, until

FIRST_PAGE = "/admin"
LEFT_OUT = ("*.d.ts", "*.d.[cm]ts", "*.map")
_SCHEMA = {
    "kind": "collectionType",
    "collectionName": "articles",
    "info": {"singularName": "article", "pluralName": "articles", "displayName": "Article"},
    "options": {"draftAndPublish": True},
    "attributes": {"title": {"type": "string"}},
}
_SERVER = """module.exports = ({ env }) => ({
  host: '0.0.0.0',
  port: 1337,
  app: { keys: env.array('APP_KEYS') },
  logger: { updates: { enabled: false } },
  cron: {
    enabled: true,
    tasks: {
      publish: {
        options: { rule: '*/10 * * * * *' },
        async task({ strapi }) {
          const articles = strapi.documents('api::article.article');
          for (const { documentId } of await articles.findMany({ filters: { title: 'due' } })) {
            await articles.update({ documentId, data: { title: 'published' }, status: 'published' });
          }
        },
      },
    },
  },
});
"""
FILES = {
    "opt/app/src/api/article/content-types/article/schema.json": json.dumps(_SCHEMA),
    "opt/app/config/server.js": _SERVER,
    "home/node": directory(1000),
}
CONFIG = {
    "Cmd": ["npm", "run", "start"],
    "User": "1000:1000",
    "WorkingDir": "/opt/app",
    "Env": [
        "PATH=/usr/local/bin:/usr/bin:/bin",
        "HOME=/home/node",
        "NODE_ENV=production",
        "NPM_CONFIG_UPDATE_NOTIFIER=false",
    ],
    "ExposedPorts": {"1337/tcp": {}},
}
base = partial(base_layer, "ca-certificates", "libatomic1", "libstdc++6", "tini", "tzdata")
_ACCOUNT = {"email": "owner@example.org", "password": "Correct-horse-7"}
_ARTICLES = "/content-manager/collection-types/api::article.article"


class Client(Session):
    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._titles: list[str] = []
        self._uploads: dict[str, bytes] = {}

    def log_in(self) -> None:
        self.call("POST", "/admin/register-admin", {"firstname": "A", "lastname": "B", **_ACCOUNT})
        self.headers["Authorization"] = "Bearer " + self.call("POST", "/admin/login", _ACCOUNT)["data"]["token"]

    def write(self) -> None:
        title = f"draft {len(self._titles)}"
        self.call("POST", _ARTICLES, {"title": title})
        self._titles.append(title)
        picture = _picture(len(self._titles))
        (stored,) = self.upload("/upload", "files", f"{title}.png", picture)
        assert stored["formats"]["thumbnail"]
        self._uploads[stored["url"]] = picture

    def await_background_work(self) -> None:
        path = f"{_ARTICLES}/{self.call('POST', _ARTICLES, {'title': 'due'})['data']['documentId']}"
        until(lambda: self.call("GET", path)["data"]["status"] == "published", "the task runs", BOOT_TIMEOUT_S)
        self._titles.append("published")

    def watch_live(self) -> None:
        """Its pages have no live functions."""

    def check(self) -> None:
        titles: list[str] = []
        while page := self.call("GET", f"{_ARTICLES}?sort=id&pageSize=100&page={1 - (-len(titles) // 100)}")["results"]:
            titles += [one["title"] for one in page]
        assert sorted(titles) == sorted(self._titles)
        for url, picture in self._uploads.items():
            status, text = self.send("GET", url)
            assert (status, _pixels(text.encode("latin-1"))) == (200, _pixels(picture))


def _pixels(picture: bytes) -> bytes:
    """Strapi compresses an upload again."""
    return Image.open(io.BytesIO(picture)).convert("L").tobytes()


def _picture(shade: int) -> bytes:
    """Return a grey PNG that is large enough to get a thumbnail."""

    def chunk(content: bytes) -> bytes:
        return struct.pack(">I", len(content) - 4) + content + struct.pack(">I", zlib.crc32(content))

    head, rows = struct.pack(">IIB4x", 600, 600, 8), (b"\0" + bytes([shade % 256]) * 600) * 600
    return b"\x89PNG\r\n\x1a\n" + b"".join(map(chunk, (b"IHDR" + head, b"IDAT" + zlib.compress(rows), b"IEND")))
