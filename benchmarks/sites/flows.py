"""What a user does on each example service. Every reply is checked for its content."""

import json
import random
import string
import struct
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Protocol

from benchmarks.sites.client import Client, Page, Send, Upload

ADMINISTRATOR: Final = "admin"
STEPS: Final = ("log in", "create", "edit", "upload", "search", "read")


# -- the article ---------------------------------------------------------------------------------------------
# What an emulated user writes and uploads, derived from a seed.

UPLOAD_BYTES: Final = 5_000_000
PICTURE_SIZE: Final = (480, 270)
"""Large enough that the services make thumbnails, and small enough that an emulated machine does so quickly."""
_CHUNK_OVERHEAD_BYTES: Final = 12


@dataclass(frozen=True)
class Article:
    """One page in two revisions. Its words are unique, so a wrong search result or a stale page is detected."""

    title: str
    """One capitalized word, which is a valid page name in every service."""
    draft: str
    keyword: str
    """Occurs only in `text`."""
    text: str
    picture: Upload

    @classmethod
    def of(cls, seed: str, upload_bytes: int = UPLOAD_BYTES) -> Article:
        """Return the article of `seed`, with a picture of `upload_bytes` bytes, or about 3 kB if that is more."""
        source = random.Random(seed)
        title, first, keyword = ("".join(source.choices(string.ascii_lowercase, k=12)) for _ in range(3))
        picture = Upload(f"{title}.png", "image/png", _png(source, upload_bytes))
        return cls(title.capitalize(), f"A draft about {first}.", keyword, f"Grüße, this is about {keyword}.", picture)


def _png(source: random.Random, size_bytes: int) -> bytes:
    """Return a color gradient, padded with a private chunk of random bytes. Source: RFC 2083."""
    width, height = PICTURE_SIZE
    blue = source.randrange(256)
    rows = b"".join(b"\0" + bytes((255 * y // height, 200 - 120 * y // height, blue)) * width for y in range(height))
    header = _chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0))
    start, end = b"\x89PNG\r\n\x1a\n" + header + _chunk(b"IDAT", zlib.compress(rows)), _chunk(b"IEND", b"")
    padding_bytes = max(16, size_bytes - len(start) - len(end) - _CHUNK_OVERHEAD_BYTES)
    return start + _chunk(b"paDd", source.randbytes(padding_bytes)) + end


def _chunk(kind: bytes, data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))


# -- the steps -----------------------------------------------------------------------------------------------


class Flow(Protocol):
    """One user's steps on one service, in the order of `STEPS`. Each raises `FlowFailed` on a wrong reply."""

    def log_in(self, password: str) -> None:
        """Log in as the administrator."""

    def create(self, article: Article) -> None:
        """Publish the draft."""

    def edit(self, article: Article) -> None:
        """Replace the draft by the text."""

    def upload(self, article: Article) -> None:
        """Upload the picture and download it again."""

    def search(self, article: Article) -> None:
        """Find the article by a word of its text."""

    def read(self, article: Article) -> None:
        """Read the article and a list of recent ones."""


def run_flow(
    service: str,
    send: Send,
    password: str,
    *,
    seed: str = "1",
    upload_bytes: int = UPLOAD_BYTES,
    origin: str = "http://localhost",
) -> Article:
    """Run all steps once as a new user, and return the article that the user wrote.

    Args:
        service: a key of `FLOWS`.
        send: sends a request to the service. `client.send_to` creates one for an address.
        password: the administrator's password.
        seed: determines the article's title, so each run against the same site needs a different seed.
        upload_bytes: the size of the uploaded file.
        origin: the address that the user typed, which determines the `Host` header.

    Raises:
        FlowFailed: a reply is missing or wrong.
    """
    article = Article.of(seed, upload_bytes)
    visit(service, Client(send, origin), password, article)
    return article


def visit(service: str, client: Client, password: str, article: Article) -> None:
    """Run all steps with `client`, whose `step` names the current one."""
    flow = FLOWS[service](client)
    client.step = STEPS[0]
    flow.log_in(password)
    for step, action in zip(STEPS[1:], (flow.create, flow.edit, flow.upload, flow.search, flow.read), strict=True):
        client.step = step
        action(article)


class WordPress:
    """Writes through the REST API, as the block editor does."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._nonce = ""
        self._post_id = ""

    def log_in(self, password: str) -> None:
        form = self._client.get("/wp-login.php")
        self._client.submit(form, "pwd", {"log": ADMINISTRATOR, "pwd": password}).expect("<h1>Dashboard</h1>")

    def create(self, article: Article) -> None:
        editor = self._client.get("/wp-admin/post-new.php")
        self._nonce = editor.find(r'createNonceMiddleware\( "(\w+)"')
        self._post_id = editor.find(r"name='post_ID' value='(\d+)'")
        self._save({"title": article.title, "content": article.draft, "status": "publish"})
        self._view().expect(article.title, article.draft)

    def edit(self, article: Article) -> None:
        self._client.get(f"/wp-admin/post.php?post={self._post_id}&action=edit").expect(article.draft)
        self._save({"content": article.text}).expect(article.keyword)
        comment = f"A comment on {article.title}."
        self._client.submit(self._view().expect(article.text), "comment", {"comment": comment}).expect(comment)

    def upload(self, article: Article) -> None:
        name, content_type, content = article.picture
        headers = {"Content-Type": content_type, "Content-Disposition": f'attachment; filename="{name}"'}
        media = _json(self._call(f"media&post={self._post_id}", content, headers).expect('"thumbnail"'))
        self._client.get(media["source_url"]).expect_content(content)

    def search(self, article: Article) -> None:
        self._client.get(f"/?s={article.keyword}").expect(article.title)

    def read(self, article: Article) -> None:
        self._view().expect(article.title, article.text)
        self._client.get("/").expect("wp-block-post-title")
        self._client.get("/?feed=rss2").expect("<item>", "</rss>")

    def _view(self) -> Page:
        return self._client.get(f"/?p={self._post_id}")

    def _save(self, post: Mapping[str, str]) -> Page:
        return self._call(f"posts/{self._post_id}", json.dumps(post).encode(), {"Content-Type": "application/json"})

    def _call(self, route: str, body: bytes, headers: Mapping[str, str]) -> Page:
        url = f"/index.php?rest_route=/wp/v2/{route}"
        return self._client.request("POST", url, body, {"X-WP-Nonce": self._nonce, **headers}).expect('"id":')


class MediaWiki:
    """Uses the forms of the default skin."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def log_in(self, password: str) -> None:
        form = self._open("Special:UserLogin")
        self._client.submit(form, "wpName", {"wpName": ADMINISTRATOR, "wpPassword": password}).expect("pt-logout")

    def create(self, article: Article) -> None:
        self._save(self._open(f"{article.title}&action=edit"), article.draft)

    def edit(self, article: Article) -> None:
        self._save(self._open(f"{article.title}&action=edit").expect(article.draft), article.text)

    def upload(self, article: Article) -> None:
        values = {"wpDestFile": article.picture.name, "wpUpload": "Upload file"}
        page = self._client.submit(
            self._open("Special:Upload"), "wpUploadFile", {"wpUploadFile": article.picture, **values}
        )
        self._client.get(page.find(r'class="fullMedia"><p><a href="([^"]+)"')).expect_content(article.picture.content)

    def search(self, article: Article) -> None:
        self._open(f"Special:Search&fulltext=1&search={article.keyword}").expect(f'title="{article.title}"')

    def read(self, article: Article) -> None:
        self._open(article.title).expect(article.text)
        self._open(f"{article.title}&action=history").expect("mw-history-compareselectedversions")
        self._open("Special:RecentChanges").expect("mw-changeslist-line")

    def _open(self, title: str) -> Page:
        return self._client.get(f"/index.php?title={title}")

    def _save(self, form: Page, text: str) -> None:
        self._client.submit(form, "wpTextbox1", {"wpTextbox1": text, "wpSave": "Save"}).expect(f"<p>{text}")


class DokuWiki:
    """Uses the forms of the default template."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def log_in(self, password: str) -> None:
        self._client.submit(self._open("start&do=login"), "u", {"u": ADMINISTRATOR, "p": password}).expect("do=logout")

    def create(self, article: Article) -> None:
        self._save(self._open(f"{article.title.lower()}&do=edit"), article.draft)

    def edit(self, article: Article) -> None:
        self._save(self._open(f"{article.title.lower()}&do=edit").expect(article.draft), article.text)

    def upload(self, article: Article) -> None:
        name, _, content = article.picture
        form = self._client.get(f"/lib/exe/mediamanager.php?ns={article.title.lower()}")
        self._client.submit(form, "upload", {"upload": article.picture}).expect(name)
        self._client.get(f"/lib/exe/fetch.php?media={article.title.lower()}:{name}").expect_content(content)

    def search(self, article: Article) -> None:
        # A browser loads this image with every page; it updates the search index.
        self._client.get(f"/lib/exe/taskrunner.php?id={article.title.lower()}").expect("GIF89a")
        self._open(f"start&do=search&q={article.keyword}").expect(f'data-wiki-id="{article.title.lower()}"')

    def read(self, article: Article) -> None:
        self._open(article.title.lower()).expect(article.text)
        self._open(f"{article.title.lower()}&do=revisions").expect("page__revisions")
        self._open("start&do=recent").expect("dw__recent")

    def _open(self, page: str) -> Page:
        return self._client.get(f"/doku.php?id={page}")

    def _save(self, form: Page, text: str) -> None:
        self._client.submit(form, "wikitext", {"wikitext": text, "do[save]": "1"}).expect(f"<p>\n{text}")


class Django:
    """Uses the administration site and the example's model `Note`."""

    _NOTES: Final = "/admin/notes/note/"

    def __init__(self, client: Client) -> None:
        self._client = client
        self._note_url = ""

    def log_in(self, password: str) -> None:
        values = {"username": ADMINISTRATOR, "password": password}
        self._client.submit(self._client.get("/admin/"), "password", values).expect("Site administration")

    def create(self, article: Article) -> None:
        form = self._client.get(f"{self._NOTES}add/")
        page = self._client.submit(form, "title", {"title": article.title, "text": article.draft, "_continue": "1"})
        self._note_url = page.expect("was added successfully", article.draft).url

    def edit(self, article: Article) -> None:
        form = self._client.get(self._note_url).expect(article.draft)
        self._client.submit(form, "title", {"text": article.text}).expect("was changed successfully")

    def upload(self, article: Article) -> None:
        form = self._client.get(self._note_url)
        page = self._client.submit(form, "attachment", {"attachment": article.picture, "_continue": "1"})
        self._client.get(page.find(r'Currently: <a href="([^"]+)"')).expect_content(article.picture.content)

    def search(self, article: Article) -> None:
        self._client.get(f"{self._NOTES}?q={article.keyword}").expect(f">{article.title}</a>", "1 note")

    def read(self, article: Article) -> None:
        self._client.get(self._note_url).expect(article.title, article.text)
        self._client.get(self._note_url.replace("/change/", "/history/")).expect("Changed Attachment")
        self._client.get("/admin/").expect("Recent actions")


FLOWS: Final[Mapping[str, Callable[[Client], Flow]]] = {
    "wordpress": WordPress,
    "mediawiki": MediaWiki,
    "dokuwiki": DokuWiki,
    "django": Django,
}


def _json(page: Page) -> Any:
    try:
        return json.loads(page.body)
    except ValueError as error:
        raise page.failure("the reply is not JSON") from error
