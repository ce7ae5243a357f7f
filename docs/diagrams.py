"""Draws the manual's diagrams: each `figures/NAME.diagram` becomes `figures/NAME.svg`, which is committed.

An SVG file shows on GitHub and in the built site without a script or another host, and follows the reader's light or
dark setting. A source has one statement per line. Text follows a colon, and `|` breaks it into lines.

    title: TEXT                 The description for screen readers.

A sequence diagram is laid out from top to bottom. A statement that starts with `&` shares the row of the one before.

    party ID STYLE: TEXT        The next column. Its line is dashed if STYLE is `passive`, and absent if it is `fresh`.
    step: TEXT                  A numbered heading.
    A -> B: TEXT                A message. `<->` goes both ways, and `!>` is a lie.
    A,B -> C,D: TEXT            A message from each sender to each receiver.
    note A B STYLE: TEXT        A box across the columns from A to B.
    running|suspended|gone A    Changes how the line of A continues.

Any other diagram gives its own coordinates.

    size WIDTH HEIGHT
    box X Y WIDTH HEIGHT STYLE: TEXT
    arrow|both PATH             An arrow with one or two tips, along an SVG path.
    text X Y STYLE: TEXT

The styles are the classes in `STYLE`, joined by commas.
"""

from collections.abc import Iterator
from html import escape
from itertools import product
from pathlib import Path

FIGURES = Path(__file__).parent / "figures"
WIDTH = 780
MARGIN = 14
LINE = 17
CHARACTER = 7
"""The height of a line and the usual width of a character, in pixels."""

STYLE = """\
svg { --page: #fff; --ink: #1f2933; --soft: #52606d; --rule: #c3ccd5; --panel: #f3f5f8;
  --blue: #1d4ed8; --blue-fill: #dbeafe; --orange: #c2410c; --orange-fill: #ffedd5;
  --green: #15803d; --green-fill: #dcfce7; --red: #c81e1e; --red-fill: #fee2e2 }
@media (prefers-color-scheme: dark) {
svg { --page: #1e2129; --ink: #e4e7eb; --soft: #aab4c0; --rule: #4a5362; --panel: #2a2f3a;
  --blue: #7fb0ff; --blue-fill: #1e3358; --orange: #f5a462; --orange-fill: #47301c;
  --green: #62d08c; --green-fill: #1a3d29; --red: #ff8585; --red-fill: #502326 } }
text { font: 13px Helvetica, Arial, sans-serif; fill: var(--ink); text-anchor: middle }
rect { fill: var(--panel); stroke: var(--rule) }
path { fill: none; stroke: var(--soft); stroke-width: 1.4 }
.page { fill: var(--page); stroke: none }
.bold { font-weight: bold }
.left { text-anchor: start }
.right { text-anchor: end }
.manager { fill: var(--blue-fill); stroke: var(--blue) }
.domain, .fresh { fill: var(--orange-fill); stroke: var(--orange) }
.passive { fill: var(--page); stroke: var(--orange); stroke-dasharray: 5 3 }
.good { fill: var(--green-fill); stroke: var(--green) }
.bad { fill: var(--red-fill); stroke: var(--red) }
.rule { stroke: var(--rule); stroke-width: 1 }
.running { stroke: var(--rule); stroke-width: 2.5 }
.suspended { stroke: var(--rule); stroke-dasharray: 3 5 }
.cross { stroke: var(--red); stroke-width: 3 }
.arrow, .both { marker-end: url(#tip) }
.both { marker-start: url(#tip) }
path.lie { stroke: var(--red); marker-end: url(#red-tip) }
text.lie, #red-tip path { fill: var(--red) }
#tip path { fill: var(--soft) }
marker path { stroke: none }"""
TIP = (
    '<marker id="{}" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="6" markerHeight="6" orient="auto-start-reverse">'
    '<path d="M0 0L8 4L0 8z"/></marker>'
)
ARROWS = {"->": "arrow", "<->": "both", "!>": "lie"}

Statement = tuple[list[str], list[str]]
"""The words before the colon, and the lines of text after it."""


def _text(x: float, y: float, style: str, lines: list[str]) -> Iterator[str]:
    for index, line in enumerate(lines):
        yield f'<text class="{style}" x="{x:.0f}" y="{y + index * LINE:.0f}">{escape(line, quote=False)}</text>'


def _box(x: float, y: float, width: float, height: float, style: str, lines: list[str], first: str) -> Iterator[str]:
    """Yield a box with centred text, whose first line has the style `first`."""
    yield f'<rect class="{style}" x="{x:.0f}" y="{y:.0f}" width="{width:.0f}" height="{height:.0f}" rx="6"/>'
    top = y + (height - LINE * len(lines)) / 2 + 13
    yield from _text(x + width / 2, top, first, lines[:1])
    yield from _text(x + width / 2, top + LINE, "", lines[1:])


def _path(style: str, path: str) -> str:
    return f'<path class="{style}" d="{path}"/>'


class _Sequence:
    """Lays out a sequence diagram, one statement at a time."""

    def __init__(self, parties: list[Statement]) -> None:
        self._column = (WIDTH - 2 * MARGIN) // len(parties)
        self._x: dict[str, int] = {}
        self._lifelines: dict[str, tuple[str, int]] = {}
        """The style of each party's line, and where that style began."""
        self._behind: list[str] = []
        self._masks: list[str] = []
        self._shapes: list[str] = []
        self._steps = 0
        self._row = self.bottom = MARGIN + 46
        width = min(self._column - 8, 130)
        for index, ((_, name, style), lines) in enumerate(parties):
            x = self._x[name] = MARGIN + index * self._column + self._column // 2
            self._shapes += _box(x - width / 2, MARGIN, width, 46, style, lines, "bold")
            self._lifelines[name] = ({"passive": "suspended", "fresh": "gone"}.get(style, "running"), self.bottom)

    def add(self, words: list[str], lines: list[str]) -> None:
        if words[0] == "&":
            words = words[1:]
        else:
            self._row = self.bottom
        match words:
            case ["step"]:
                self._steps += 1
                self._behind.append(_path("rule", f"M{MARGIN} {self._row + 14}H{WIDTH - MARGIN}"))
                heading = [f"{self._steps}. {lines[0]}"]
                self._mask(MARGIN + CHARACTER * len(heading[0]) / 2 + 8, self._row + 33, heading)
                self._shapes += _text(MARGIN, self._row + 33, "bold left", heading)
                height = 40
            case ["note", first, last, style]:
                reach, height = min(self._column // 2 - 4, 65), LINE * len(lines) + 20
                left, right = self._x[first] - reach, self._x[last] + reach
                self._shapes += _box(left, self._row + 8, right - left, height - 10, style, lines, "")
            case ["running" | "suspended" | "gone" as style, name]:
                height = self._change_lifeline(name, style)
            case [senders, arrow, receivers] if arrow in ARROWS:
                height = self._message(senders.split(","), receivers.split(","), ARROWS[arrow], lines)
            case _:
                raise ValueError(f"unknown statement: {' '.join(words)}")
        self.bottom = max(self.bottom, self._row + height)

    def _message(self, senders: list[str], receivers: list[str], style: str, lines: list[str]) -> int:
        columns = [self._x[name] for name in senders + receivers]
        middle = (min(columns) + max(columns)) / 2
        self._mask(middle, self._row + LINE, lines)
        self._shapes += _text(middle, self._row + LINE, "lie" if style == "lie" else "", lines)
        y, drop = self._row + LINE * len(lines) + 8, 0 if len(columns) == 2 else 50
        for start, end in product(columns[: len(senders)], columns[len(senders) :]):
            if start != end:
                self._shapes.append(_path(style, f"M{start} {y}L{end} {y + drop}"))
        return y + drop + 5 - self._row

    def _mask(self, middle: float, baseline: int, lines: list[str]) -> None:
        """Hide the parties' lines behind a text."""
        width = CHARACTER * max(map(len, lines), default=0)
        self._masks += _box(middle - width / 2, baseline - 14, width, LINE * len(lines) + 2, "page", [], "")

    def _change_lifeline(self, name: str, style: str) -> int:
        y = self._row + (14 if style == "gone" else -5)
        self._end_lifeline(name, y)
        self._lifelines[name] = (style, y)
        if style != "gone":
            return 0
        self._shapes.append(_path("cross", f"M{self._x[name] - 7} {y - 7}l14 14m0 -14l-14 14"))
        return 24

    def _end_lifeline(self, name: str, y: int) -> None:
        style, top = self._lifelines[name]
        if style != "gone":
            self._behind.append(_path(style, f"M{self._x[name]} {top}V{y}"))

    def finish(self) -> list[str]:
        for name in self._lifelines:
            self._end_lifeline(name, self.bottom + 10)
        return self._behind + self._masks + self._shapes


def _placed(words: list[str], lines: list[str]) -> Iterator[str]:
    """Yield the shapes of a statement that has its own coordinates."""
    match words:
        case ["box", x, y, width, height, style]:
            yield from _box(int(x), int(y), int(width), int(height), style, lines, "bold")
        case ["arrow" | "both" as style, *path]:
            yield _path(style, " ".join(path))
        case ["text", x, y, style]:
            yield from _text(int(x), int(y), style.replace(",", " "), lines)
        case _:
            raise ValueError(f"unknown statement: {' '.join(words)}")


def draw(source: str) -> str:
    """Return the SVG document for the text of a `.diagram` file."""
    statements: list[Statement] = []
    for line in filter(None, source.splitlines()):
        head, _, text = line.partition(":")
        statements.append((head.split(), [part.strip() for part in text.split("|") if part]))
    (_, (title,)), *body = statements
    if body[0][0][0] == "size":
        width, height = map(int, body[0][0][1:])
        shapes = [shape for statement in body[1:] for shape in _placed(*statement)]
    else:
        parties = [statement for statement in body if statement[0][0] == "party"]
        sequence = _Sequence(parties)
        for statement in body[len(parties) :]:
            sequence.add(*statement)
        width, height, shapes = WIDTH, sequence.bottom + 10 + MARGIN, sequence.finish()
    size = f'width="{width}" height="{height}"'
    start = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" {size} role="img">',
        "<!-- Generated by docs/generate.py from the .diagram file of the same name. -->",
        f"<title>{escape(title)}</title>\n<style>\n{STYLE}\n</style>",
        TIP.format("tip") + TIP.format("red-tip"),
        f'<rect class="page" {size} rx="8"/>',
    ]
    return "\n".join([*start, *shapes, "</svg>\n"])


def diagrams() -> dict[Path, str]:
    """Return the content of each generated SVG file."""
    return {path.with_suffix(".svg"): draw(path.read_text()) for path in sorted(FIGURES.glob("*.diagram"))}
