"""Lays out tables and paragraphs for the width of the terminal without ever cutting a word."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions
from rich.segment import Segment
from rich.text import Text

GAP = "  "
PROSE_WIDTH_MIN = 20
"""A value of up to this width stays on one line. A longer one may be wrapped at its spaces."""


@dataclass(frozen=True, slots=True)
class FittedTable:
    """A rich renderable. If the columns do not fit even with wrapped sentences, each row becomes a block of lines."""

    columns: Sequence[str]
    rows: Sequence[Sequence[Text]]
    title: str
    right: Collection[str]
    is_unlimited: bool
    """Whether to keep each row on one line, however long."""
    optional: Sequence[str] = ()
    """Columns to leave out, the last one first, before rows become blocks."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Segment]:
        shown = self
        while (widths := shown._widths(options.max_width)) is None and shown.optional:
            shown = shown._narrower()
        lines = [Text(self.title, "bold")] if self.title else []
        lines += self._blocks(options.max_width) if widths is None else shown._grid(widths)
        yield from _render(lines, console)

    def _narrower(self) -> FittedTable:
        kept = [index for index, heading in enumerate(self.columns) if heading != self.optional[-1]]
        columns, rows = [self.columns[index] for index in kept], [[row[index] for index in kept] for row in self.rows]
        return replace(self, columns=columns, rows=rows, optional=self.optional[:-1])

    def _widths(self, width_max: int) -> list[int] | None:
        """Return the width of each column; None if they cannot fit."""
        cells = [[heading, *(row[index].plain for row in self.rows)] for index, heading in enumerate(self.columns)]
        widths = [max(map(cell_len, column)) for column in cells]
        needed = [max(map(_narrowest, column)) for column in cells]
        available = width_max - len(GAP) * (len(widths) - 1)
        while sum(widths) > available and not self.is_unlimited:
            loose = [index for index, width in enumerate(widths) if width > needed[index]]
            if not loose:
                return None
            widths[max(loose, key=widths.__getitem__)] -= 1
        return widths

    def _grid(self, widths: Sequence[int]) -> Iterator[Text]:
        for row in ([Text(heading, "bold") for heading in self.columns], *self.rows):
            wrapped = [wrap(value, width) for value, width in zip(row, widths, strict=True)]
            for number in range(max(map(len, wrapped))):
                pieces = []
                for heading, lines, width in zip(self.columns, wrapped, widths, strict=True):
                    piece = lines[number] if number < len(lines) else Text()
                    padding = " " * (width - piece.cell_len)
                    pieces.append(Text.assemble(*((padding, piece) if heading in self.right else (piece, padding))))
                yield Text(GAP).join(pieces)

    def _blocks(self, width_max: int) -> Iterator[Text]:
        indent = max(map(cell_len, self.columns)) + len(GAP)
        for number, row in enumerate(self.rows):
            yield from [Text()] if number else []
            for heading, value in zip(self.columns, row, strict=True):
                for index, line in enumerate(wrap(value, width_max - indent) if value else ()):
                    yield Text.assemble((f"{'' if index else heading:<{indent}}", "bold"), line)


@dataclass(frozen=True, slots=True)
class Paragraph:
    """A rich renderable: text after a prefix, with further lines indented by the width of the prefix."""

    text: Text
    prefix: Text

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Segment]:
        first, *rest = wrap(self.text, options.max_width - self.prefix.cell_len)
        indent = " " * self.prefix.cell_len
        yield from _render([Text.assemble(self.prefix, first), *(Text.assemble(indent, one) for one in rest)], console)


def _render(lines: Sequence[Text], console: Console) -> Iterator[Segment]:
    for line in lines:
        line.rstrip()
        yield from Text.assemble(line).render(console, end="\n")


def wrap(text: Text, width: int) -> list[Text]:
    """Break `text` at spaces. A word that is wider than `width` gets a line of its own."""
    if text.cell_len <= width:
        return [text]
    lines: list[Text] = []
    for word in text.split(" "):
        if lines and lines[-1].cell_len + 1 + word.cell_len <= width:
            lines[-1] = Text.assemble(lines[-1], " ", word)
        elif word:
            lines.append(word)
    return lines or [Text()]


def _narrowest(value: str) -> int:
    return max(min(cell_len(value), PROSE_WIDTH_MIN), *map(cell_len, value.split(" ")))
